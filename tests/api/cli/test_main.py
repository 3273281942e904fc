"""The top-level command: help, exit statuses, usage errors and lazy imports."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from runstate.version import __version__
from runstate_api.cli import MODULES, main, parser
from runstate_api.cli.core.errors import EXIT_USAGE
from runstate_api.cli.core.startup import import_aiohttp_without_cas


@pytest.mark.parametrize("command", [*MODULES, "completion"])
def test_command_prints_its_help(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main([command, "--help"])
    assert ended.value.code == 0
    assert f"usage: runstate {command}" in capsys.readouterr().out


def test_help_lists_each_command_once_under_a_heading() -> None:
    text = parser().format_help()
    listed = re.findall(r"^  ([a-z]+)  ", text, re.MULTILINE)
    declared = parser()._actions[-1].choices
    assert sorted([*listed, "transfer"]) == sorted(declared) == sorted([*MODULES, "completion"])
    assert "\n\nGet started:\n  up  " in text


@pytest.mark.parametrize("arguments", [[], ["nonsense"], ["up", "--nodes", "many"], ["key", "create", "--nonsense"]])
def test_invalid_arguments_exit_with_the_usage_status(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    assert ended.value.code == EXIT_USAGE
    assert capsys.readouterr().err.startswith("usage: runstate")


def test_failure_prints_one_message_and_sets_the_exit_status(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("RUNSTATE_ENDPOINTS", "RUNSTATE_BASE_URL"):
        monkeypatch.delenv(name, raising=False)
    assert main(["status"]) == EXIT_USAGE
    assert capsys.readouterr().err == (
        "runstate: no endpoints configured: pass --endpoints, set RUNSTATE_ENDPOINTS, or run this command in the "
        "directory where you started `runstate up` (.runstate/env not found)\n"
    )


def test_module_runs_without_importing_from_the_working_directory(tmp_path: Path) -> None:
    (tmp_path / "runstate_api.py").write_text("raise SystemExit('a file of the user was run')")
    # As `runstate up` starts nodes: the working directory is not searched.
    ran = subprocess.run(
        [sys.executable, "-P", "-m", "runstate_api.cli", "--version"],
        cwd=tmp_path,
        env=dict(os.environ),
        capture_output=True,
        text=True,
        check=True,
    )
    assert ran.stdout == f"runstate {__version__}\n"


def test_parsing_and_finding_a_cluster_load_neither_servers_nor_engine_nor_sdk(tmp_path: Path) -> None:
    heavy = "aiohttp", "uvloop", "lmdb", "pysyncobj", "msgpack", "runstate", "yaml", "json5", "dotenv"
    words = ["top", "--every", "5", "--endpoints", "http://n1:7070", "--data", str(tmp_path)]
    code = (
        "import sys, runstate_api.cli.client.settings, runstate_api.cli as cli\n"
        f"cli.client.settings.find_connection(cli.parser().parse_args({words!r}))\n"
        f"print([m for m in {heavy!r} if m in sys.modules])"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ran.stdout == "[]\n"


def test_a_command_imports_no_other() -> None:
    others = [f"runstate_api.cli.{module}" for name, module in MODULES.items() if name != "runs"]
    code = f"import sys, runstate_api.cli as cli; cli.parser('runs'); print(sys.modules.keys() & {others!r})"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"


@pytest.mark.parametrize("given", [{}, {"SSL_CERT_FILE": "/etc/company.pem"}])
def test_importing_aiohttp_leaves_the_ca_file_for_later_clients(monkeypatch: pytest.MonkeyPatch, given) -> None:
    monkeypatch.setattr(os, "environ", dict(given))
    import_aiohttp_without_cas()
    assert os.environ == given
