"""`runstate completion`: load each script in its real shell and check the completions."""

import shutil
import subprocess
from pathlib import Path

import pytest

from chaos.harness.waiting import HANG_SECONDS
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
    ("jobs --limit 5 --st", "--state"),
    ("jobs --state FA", "FAILED"),
    ("completion ", "fish"),
    ("node --log-f", "--log-format"),
    ("jobs --limit ", ""),
    ("jobs --st", "--state"),
    ("up --on", ""),
    ("node --config fi", "file"),
]
BASH = r"""
eval "$(cat script)"
read -r _ _ _ _ function _ < <(complete -p runstate)
IFS=' ' read -ra COMP_WORDS <<< "runstate $1"
[[ "$1" == *' ' || -z "$1" ]] && COMP_WORDS+=('')
COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
$function
printf '%s\n' "${COMPREPLY[@]}"
"""
FISH = 'cat script | source; complete -C "runstate $argv[1]" | string split -f 1 \\t; true'
# zsh completes only on a terminal. Its Tab key inserts every match, and the line is then written to a file.
ZSHRC = r"""
autoload -Uz compinit
{load}
zstyle ':completion:*' completer _all_matches _complete
zstyle ':completion:*' insert true
offer() {{ local typed=$BUFFER; zle complete-word; [[ $BUFFER == $typed ]] || print -r -- $BUFFER; exit }}
offer-to-file() {{ offer >offered 2>errors }}
zle -N offer-to-file
bindkey '\t' offer-to-file
PS1=ready
"""
ZSH = r"""
zmodload zsh/zpty
zpty shell HOME=$PWD ZDOTDIR=$PWD zsh -d -i
zpty -r shell screen '*ready*'
zpty -w -n shell "runstate $1"$'\t'
screen+=$(zpty -r shell)
[[ $screen != *_(arguments|shtab)* ]] || print -r -- $screen >&2
cat errors >&2
cat offered
"""
# The tests share the dump of the system's completions. With `fpath`, a dump would include the script.
ZSH_LOADS = {
    "eval": 'compinit -u -d ~/../zcompdump; eval "$(cat script)"',
    "source": "compinit -u -d ~/../zcompdump; source <(cat script)",
    "fpath": "cp script folder/_runstate; fpath=(~/folder $fpath); compinit -u -D",
}


@pytest.fixture(autouse=True)
def script(shell: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Change to a directory with the shell's completion script, a file and a folder."""
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    assert main(["completion", shell]) == 0
    monkeypatch.chdir(tmp_path)
    Path("script").write_text(capsys.readouterr().out)
    Path("file").touch()
    Path("folder").mkdir()


def ask(shell: str, typed: str, zsh_load: str = "eval") -> list[str]:
    """Return the shell's completions. Any output on standard error is a bug in the script."""
    Path(".zshrc").write_text(ZSHRC.format(load=ZSH_LOADS[zsh_load]))
    flags = {"bash": ["-c", BASH, "bash"], "fish": ["-N", "-c", FISH], "zsh": ["-f", "-c", ZSH, "zsh"]}[shell]
    ran = subprocess.run([shell, *flags, typed], capture_output=True, text=True, check=True, timeout=HANG_SECONDS)
    assert ran.stderr == ""
    return [word.removesuffix("/") for word in ran.stdout.split()]


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
@pytest.mark.parametrize(("typed", "offer"), OFFERED)
def test_shell_offers_commands_flags_and_values(shell: str, typed: str, offer: str) -> None:
    offered = ask(shell, typed)
    assert offer in offered if offer else offered == []


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_directory_flag_offers_no_files(shell: str) -> None:
    assert {"file", "folder"}.intersection(ask(shell, "up --data f")) == {"folder"}


@pytest.mark.parametrize("shell", ["zsh"])
@pytest.mark.parametrize("load", ["source", "fpath"])
def test_zsh_also_loads_the_script_without_eval(shell: str, load: str) -> None:
    assert "revoke" in ask(shell, "key ", load)
