"""`runstate config check`: effective values with their sources, and configuration errors."""

import json
from pathlib import Path

import pytest

from runstate_api.cli import main
from runstate_api.cli.core.errors import EXIT_USAGE
from runstate_cluster.config.node_config import OPTIONS

FILE = 'id = "n1"\nlisten = "127.0.0.1:7070"\ndata = "d"\noperator_key_file = "key"\n[peers]\nn1 = "127.0.0.1:7080"\n'
SECRET = "rsop_0123456789abcdef"


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "node.toml").write_text(FILE)
    (tmp_path / "key").write_text(SECRET)
    return str(tmp_path / "node.toml")


def test_every_option_is_shown_with_its_origin_and_no_secret(
    file: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("RUNSTATE_NODE_HEARTBEAT_MS", "60")
    assert main(["config", "check", "--config", file, "--log-level", "debug"]) == 0
    out = capsys.readouterr().out
    lines = {line.split()[0]: line.split(maxsplit=2)[1:] for line in out.splitlines()[1:]}
    assert lines.keys() == OPTIONS.keys()
    assert lines["data"] == [str(tmp_path / "d"), f"file {file}"]
    assert lines["heartbeat_ms"] == ["60", "RUNSTATE_NODE_HEARTBEAT_MS"]
    assert lines["log_level"] == ["debug", "--log-level"]
    assert lines["advertise"] == ["http://127.0.0.1:7070", "derived"]
    assert lines["local"] == ["false", "default"]
    assert SECRET not in out
    assert not (tmp_path / "d").exists()


def test_json_output_has_values_and_sources(file: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "check", "--config", file, "--json"]) == 0
    told = json.loads(capsys.readouterr().out)
    assert told["peers"] == {"value": {"n1": "127.0.0.1:7080"}, "from": f"file {file}"}
    assert told["election_timeout_ms"] == {"value": [500, 1000], "from": "default"}


def test_validates_key_and_certificate_files(file: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "key").write_text("short")
    for name in ("ca", "pem", "pem.key"):
        (tmp_path / name).write_text("no certificate")
    tls = ["--tls-ca", "ca", "--tls-certificate", "pem", "--tls-key", "pem.key"]
    assert main(["config", "check", "--config", file, *tls]) == EXIT_USAGE
    told = capsys.readouterr().err
    assert told.startswith("runstate: invalid node configuration:\n  operator_key_file ")
    assert f"\n  failed to load the CA certificate {tmp_path / 'ca'}: " in told


def test_backup_filter_must_be_installed(file: str, capsys: pytest.CaptureFixture[str]) -> None:
    check = ["config", "check", "--config", file, "--backup-directory", ".", "--backup-filter"]
    assert main([*check, "cat -u"]) == 0
    assert main([*check, "no-such-age -R recipients"]) == EXIT_USAGE
    assert "backup_filter: the program 'no-such-age' was not found" in capsys.readouterr().err


def test_reports_every_invalid_option(file: str, capsys: pytest.CaptureFixture[str]) -> None:
    wrong = ["--heartbeat-ms", "0", "--disk-stop-mib", "0", "--id", "n 2"]
    assert main(["config", "check", "--config", file, *wrong]) == EXIT_USAGE
    told = capsys.readouterr().err
    assert {"heartbeat_ms", "disk_stop_mib", "id", "peers"} <= {line.split()[0] for line in told.splitlines()[1:]}


@pytest.mark.parametrize(("kind", "status"), [("tmpfs", 0), ("fuse.juicefs", EXIT_USAGE)])
def test_an_unsuitable_file_system_is_reported(
    file: str, kind: str, status: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("runstate_cluster.storage.data_directory.file_system_type", lambda path: kind)
    assert main(["config", "check", "--config", file]) == status
    assert f"is on {kind}" in capsys.readouterr().err
