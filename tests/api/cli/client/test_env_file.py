"""Reading and writing a local cluster's env file."""

import stat
import subprocess
from pathlib import Path

import pytest

from runstate_api.cli.client.env_file import read_environment_file, write_environment_file

VALUES = {
    "RUNSTATE_BASE_URL": "http://127.0.0.1:7070",
    "RUNSTATE_ENDPOINTS": "http://127.0.0.1:7070,http://127.0.0.1:7071",
    "RUNSTATE_API_KEY": "rs_A-b_c=",
    "RUNSTATE_SPACE_ID": "spc_1",
}


def test_values_round_trip(tmp_path: Path) -> None:
    path = tmp_path / "env"
    write_environment_file(path, VALUES)
    assert read_environment_file(path) == VALUES


def test_rewritten_file_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    path = tmp_path / "env"
    path.write_text("")
    path.chmod(0o644)
    write_environment_file(path, VALUES)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert [entry.name for entry in tmp_path.iterdir()] == ["env"]


@pytest.mark.parametrize("ca_file", ["/Users/o'neil/my #1/ca.pem", "/o'neil/$HOME/`id`/ca.pem"])
def test_a_shell_can_source_it(tmp_path: Path, ca_file: str) -> None:
    path = tmp_path / "env"
    values = VALUES | {"RUNSTATE_CA_FILE": ca_file}
    write_environment_file(path, values)
    script = f'set -a; . "{path}"; env'
    shown = subprocess.run(["sh", "-c", script], env={}, capture_output=True, text=True, check=True).stdout
    assert {f"{name}={value}" for name, value in values.items()} <= set(shown.split("\n"))


def test_reads_comments_quotes_and_export_prefixes(tmp_path: Path) -> None:
    path = tmp_path / "env"
    path.write_text("# mine\n\nexport RUNSTATE_BASE_URL='http://a'\n RUNSTATE_SPACE_ID = \"s\"\nnothing\n#X=1\n")
    assert read_environment_file(path) == {"RUNSTATE_BASE_URL": "http://a", "RUNSTATE_SPACE_ID": "s"}


def test_a_file_saved_on_windows_is_read(tmp_path: Path) -> None:
    path = tmp_path / "env"
    path.write_text("".join(f"{name}={value} # mine\r\n" for name, value in VALUES.items()), encoding="utf-8-sig")
    assert read_environment_file(path) == VALUES


def test_a_path_with_an_apostrophe_is_read_back(tmp_path: Path) -> None:
    values = {"RUNSTATE_CA_FILE": "/Users/o'neil/my #1/ca.pem"}
    write_environment_file(tmp_path / "env", values)
    assert read_environment_file(tmp_path / "env") == values


@pytest.mark.parametrize("quote", ["", "'", '"'])
def test_a_dollar_sign_in_a_secret_is_not_expanded(tmp_path: Path, quote: str) -> None:
    (tmp_path / "env").write_text(f"A=b\nRUNSTATE_OPERATOR_KEY={quote}x${{A}}y$A${{HOME}}{quote}\n")
    assert read_environment_file(tmp_path / "env")["RUNSTATE_OPERATOR_KEY"] == "x${A}y$A${HOME}"


def test_missing_file_has_no_variables(tmp_path: Path) -> None:
    assert read_environment_file(tmp_path / "env") == {}
