"""`runstate completion`: load each script in its real shell and check the completions."""

import shutil
import subprocess
from pathlib import Path

import pytest

from runstate_api.cli import main

# The words typed so far, including the partial one, and an expected completion ("" for no completions).
OFFERED = [
    ("", "queues"),
    ("qu", "queues"),
    ("ret", "retry"),
    ("limits ", "delete"),
    ("limits set search --kind b", "budget"),
    ("key ", "revoke"),
    ("key create --pe", "--permissions"),
    ("tasks --limit 5 --st", "--state"),
    ("tasks --state FA", "FAILED"),
    ("completion ", "fish"),
    ("node --log-f", "--log-format"),
    ("tasks --limit ", ""),
    ("up --on", ""),
]
BASH = r"""
compopt() { :; }  # which only works while a key is pressed
source "$1"
IFS=' ' read -ra COMP_WORDS <<< "runstate $2"
[[ "$2" == *' ' || -z "$2" ]] && COMP_WORDS+=('')
COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
_runstate
printf '%s\n' "${COMPREPLY[@]}"
"""
FISH = 'source $argv[1]; complete -C "runstate $argv[2]" | string split -f 1 \\t; true'


@pytest.fixture
def script(tmp_path: Path, capsys: pytest.CaptureFixture[str], request: pytest.FixtureRequest) -> Path:
    """The completion script for the shell that the test names. The shell must be installed."""
    shell = request.param
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    assert main(["completion", shell]) == 0
    path = tmp_path / shell
    path.write_text(capsys.readouterr().out)
    return path


def ask(*command: str) -> list[str]:
    """Return the shell's completions. Any output on standard error is a bug in the script."""
    ran = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    assert ran.stderr == ""
    return ran.stdout.split()


@pytest.mark.parametrize("script", ["bash"], indirect=True)
@pytest.mark.parametrize(("typed", "offer"), OFFERED)
def test_bash(script: Path, typed: str, offer: str) -> None:
    offered = ask("bash", "-c", BASH, "bash", str(script), typed)
    assert offer in offered if offer else offered == []


@pytest.mark.parametrize("script", ["fish"], indirect=True)
@pytest.mark.parametrize(("typed", "offer"), OFFERED)
def test_fish(script: Path, typed: str, offer: str) -> None:
    offered = ask("fish", "-N", "-c", FISH, str(script), typed)
    assert offer in offered if offer else offered == []


@pytest.mark.parametrize("script", ["zsh"], indirect=True)
def test_zsh_loads_the_script(script: Path) -> None:
    """Completion needs a terminal, so this checks only that the whole function gets defined."""
    load = f"autoload -Uz compinit; compinit -u -D; source {script}; print $_comps[runstate]; functions _runstate"
    said = ask("zsh", "-f", "-c", load)
    assert said[:2] == ["_runstate", "_runstate"]
    assert "revoke:revoke" in " ".join(said)


@pytest.mark.parametrize("script", ["bash", "zsh", "fish"], indirect=True)
def test_directory_flags_complete_directories(script: Path) -> None:
    text = script.read_text()
    assert {"bash": "files=-d", "zsh": "_files -/", "fish": "__fish_complete_directories"}[script.name] in text
