"""`ops/compose.yaml` is valid and configures its containers correctly. `test_dockerfile.py` tests the image."""

import json
import subprocess
from pathlib import Path
from typing import Any

import compose_spec
import pytest
import yaml

from runstate_cluster.config.node_config import load

FOLDER = Path(__file__).resolve().parents[2] / "ops"
COMPOSE: dict[str, Any] = yaml.safe_load((FOLDER / "compose.yaml").read_text(encoding="utf-8"))
SERVICES: dict[str, Any] = COMPOSE["services"]
NODES = ("n1", "n2", "n3")
KEY = "/etc/runstate/operator.key"


def test_file_matches_the_compose_schema() -> None:
    compose_spec.PyCompose.from_json(json.dumps(COMPOSE)).to_spec()


def test_referenced_networks_services_and_volumes_exist() -> None:
    for name, service in SERVICES.items():
        assert set(service.get("networks", ())) <= COMPOSE["networks"].keys(), name
        assert set(service.get("depends_on", ())) <= SERVICES.keys(), name
        for mount in service["volumes"]:
            source = mount.split(":")[0]
            assert source in COMPOSE["volumes"] or (source[0] == "." and (FOLDER / source).exists()), mount


def test_one_service_builds_the_image_and_none_pulls_it() -> None:
    own = [service for service in SERVICES.values() if service["image"] == "runstate"]
    assert [service["pull_policy"] for service in own] == ["never"] * 5
    (build,) = (service["build"] for service in own if "build" in service)
    assert build == SERVICES["operator-key"]["build"]
    assert (FOLDER / build["context"] / build["dockerfile"]).is_file()


@pytest.mark.parametrize("name", [*NODES, "bootstrap"])
def test_container_environment_is_a_valid_node_configuration(name: str, tmp_path: Path) -> None:
    (tmp_path / "operator.key").write_text("x")
    environ = SERVICES[name]["environment"] | {"RUNSTATE_NODE_LISTEN": "0.0.0.0:7070"}  # set by the image
    environ["RUNSTATE_NODE_DATA"] = str(tmp_path / "data")
    assert environ["RUNSTATE_NODE_OPERATOR_KEY_FILE"] == KEY
    config = load(None, environ | {"RUNSTATE_NODE_OPERATOR_KEY_FILE": str(tmp_path / "operator.key")}, {})
    assert tuple(config.peers) == NODES
    if name != "bootstrap":
        aliases = SERVICES[name]["networks"]["peers"]["aliases"]
        assert (config.id, config.peer_listen) == (name, f"{aliases[0]}:7080")


def test_peer_network_is_isolated() -> None:
    """The peer network must be isolated, because peer traffic does not use TLS."""
    assert COMPOSE["networks"]["peers"] == {"internal": True}
    assert {name for name, service in SERVICES.items() if "peers" in service.get("networks", ())} == {
        *NODES,
        "bootstrap",
    }


def test_operator_key_is_generated_once(tmp_path: Path) -> None:
    service = SERVICES["operator-key"]
    (script,) = service["command"]

    def key() -> str:
        subprocess.run([*service["entrypoint"], script.replace("/etc/runstate", str(tmp_path))], check=True)
        (file,) = tmp_path.iterdir()
        assert (file.name, file.stat().st_mode & 0o777) == ("operator.key", 0o600)
        return file.read_text()

    first = key()
    assert len(first) == 64
    int(first, 16)
    assert key() == first
