"""A client without settings finds the local cluster through `./.runstate/env`."""

import os
from pathlib import Path

import pytest

from chaos.harness.ports import HOST, PortBlock
from runstate import ConfigError, Runstate, UnavailableError, resolve_config
from runstate.config import env_file

NODES = ("http://127.0.0.1:8080", "http://127.0.0.1:8081")
FILE = f"""RUNSTATE_API_KEY=rs_local=
RUNSTATE_BASE_URL={NODES[0]}
RUNSTATE_ENDPOINTS={",".join(NODES)}
RUNSTATE_SPACE_ID=spc_1
RUNSTATE_OPERATOR_KEY=operator-secret
"""


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("RUNSTATE_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    path = Path(".runstate/env")
    monkeypatch.setattr(env_file, "PATH", path)
    path.parent.mkdir()
    path.write_text(FILE)
    return path


@pytest.mark.parametrize(
    "content",
    [
        FILE.encode(),
        FILE.replace("\n", "\r\n").encode("utf-8-sig"),
        FILE.replace("RUNSTATE_", "export  RUNSTATE_").replace("\n", "  # don't share\n\n").encode(),
        FILE.replace("ID=spc_1", 'ID = "spc_1" # mine').replace("=rs_local=", "='rs_local='").encode(),
    ],
)
def test_the_file_supplies_the_settings(file, content):
    file.write_bytes(content)
    config = resolve_config()
    assert (config.api_key, config.space_id, config.endpoints) == ("rs_local=", "spc_1", NODES)
    assert "operator-secret" not in [*env_file.read().values(), *os.environ.values()]


def test_settings_that_agree_with_the_file_are_completed():
    config = resolve_config(base_url=NODES[1] + "/", space_id="spc_1")
    assert (config.api_key, config.endpoints) == ("rs_local=", (NODES[1],))


@pytest.mark.parametrize(
    ("name", "value", "named"),
    [
        ("RUNSTATE_BASE_URL", "http://127.0.0.1:9090", "endpoint http://127.0.0.1:9090"),
        ("RUNSTATE_ENDPOINTS", f"{NODES[0]},http://127.0.0.1:9090", "endpoint http://127.0.0.1:9090"),
        ("RUNSTATE_API_KEY", "rs_other", "API key"),
        ("RUNSTATE_SPACE_ID", "spc_2", "space spc_2"),
    ],
)
def test_the_file_is_not_mixed_with_another_cluster(monkeypatch, name, value, named):
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=f"was ignored, because the configured {named} is not in it"):
        resolve_config()


def test_a_configured_client_does_not_read_the_file(file):
    file.write_bytes(b"\xff")
    assert resolve_config(api_key="rs_other", space_id="spc_2").endpoints == ("http://127.0.0.1:7070",)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "no API key is configured: .* run `runstate up` in this directory"),
        (FILE.encode("utf-16"), "^failed to read .runstate/env: it is not UTF-8 text. Save it as UTF-8.$"),
        (FILE.replace("=spc_1", "='spc_1").encode(), ".runstate/env: RUNSTATE_SPACE_ID has an unclosed quote"),
        (FILE.replace("spc_1", "").encode(), "has no valid RUNSTATE_SPACE_ID; restart `runstate up`"),
        (FILE.replace("http://", "").encode(), "RUNSTATE_ENDPOINTS in .runstate/env: .* not a valid node URL"),
        (FILE.encode() + b"RUNSTATE_CA_FILE=.runstate/env", "it is not PEM text in UTF-8"),
        (FILE.encode() + b"RUNSTATE_CA_FILE='/no/such ca.pem'", "failed to load the CA certificate /no/such ca.pem"),
    ],
)
def test_an_unusable_file_is_named(file, content, message):
    file.write_bytes(content)
    with pytest.raises(ConfigError, match=message):
        resolve_config()


@pytest.mark.usefixtures("short_backoff")
def test_a_stopped_local_cluster_is_reported_once_while_the_client_still_retries(file, capsys):
    with PortBlock() as block:
        url = f"http://{HOST}:{block.ports[0]}"
        file.write_text(FILE.replace(",".join(NODES), url))
        with Runstate(retries=4) as client, pytest.raises(UnavailableError, match="`runstate up`"):
            client.run_id()
    assert capsys.readouterr().err.count(f"no cluster is running at {url}. Start it with `runstate up`") == 1
