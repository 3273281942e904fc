"""Which options a node reloads on SIGHUP, and what it logs about the others."""

import logging
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from runstate_api.cli import parser
from runstate_api.cli.node.options import node_config
from runstate_api.cli.node.serve import reload
from runstate_cluster.transport.address_policy import TransportError

PEERS = {"n1": "127.0.0.1:7081", "n2": "127.0.0.1:7082", "n3": "127.0.0.1:7083"}


@pytest.fixture(autouse=True)
def _logs_as_before() -> Iterator[None]:
    """Restore the root logger, which a reload reconfigures."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:], root.level = handlers, level


def configured(folder: Path, peers: Mapping[str, str]) -> Path:
    file = folder / "node.toml"
    lines = ['id = "n2"', 'listen = "127.0.0.1:7072"', 'data = "data"', "local = true", "[peers]"]
    file.write_text("\n".join([*lines, *(f'{name} = "{address}"' for name, address in peers.items())]))
    return file


@pytest.mark.parametrize(
    ("peers", "moved", "said"),
    [
        ({**PEERS, "n1": "127.0.0.1:9081"}, True, "SIGHUP: reloaded peer addresses: n1=127.0.0.1:9081, n2="),
        ({**PEERS, "n2": "127.0.0.1:9082"}, False, "SIGHUP: peer_listen, peers changed; restart the node"),
        ({"n1": PEERS["n1"], "n2": PEERS["n2"], "n4": PEERS["n3"]}, True, "SIGHUP: reloaded peer addresses: n1="),
        ({**PEERS, "n1": "nowhere"}, False, "SIGHUP: failed to reload the configuration, keeping the previous"),
    ],
    ids=["another one moved", "it moves itself", "another member", "no address"],
)
def test_reloads_only_the_addresses_of_other_peers(
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    peers: dict[str, str],
    moved: bool,
    said: str,
) -> None:
    arguments = parser().parse_args(["node", "--config", str(configured(tmp_path, PEERS))])
    running, found = node_config(arguments), dict[str, str]()
    configured(tmp_path, peers)
    reload(arguments, running, found.update)
    assert found == (peers if moved else {})
    assert said in caplog.text + capfd.readouterr().err


def test_an_address_that_cannot_be_used_changes_nothing(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    arguments = parser().parse_args(["node", "--config", str(configured(tmp_path, PEERS))])

    def refuse(_: Mapping[str, str]) -> None:
        raise TransportError("n1 is not loopback")

    reload(arguments, node_config(arguments), refuse)
    logged = capfd.readouterr().err
    assert "SIGHUP: failed to reload peer addresses, keeping the previous ones: n1 is not loopback" in logged
