"""The `runstate` command through nginx."""

import json
from pathlib import Path

import pytest

from chaos.harness.cluster import OPERATOR_KEY, Space
from chaos.harness.ports import free_addresses
from chaos.harness.waiting import eventually
from runstate import Runstate
from tests.api.support.cli import run
from tests.nginx.conftest import NAMES, Front
from tests.nginx.server import serving
from tests.sdk.support.settings import options


def operator(front: Front, space: Space) -> dict[str, str]:
    return {**front.environ(space), "RUNSTATE_OPERATOR_KEY": OPERATOR_KEY}


def test_status_shows_every_member_without_calling_it(front: Front, space: Space, tmp_path: Path) -> None:
    done = run(tmp_path, "status", "--json", environ=operator(front, space))
    assert done.status == 0, done
    rows = json.loads(done.out)["nodes"]
    assert sorted(row["node"] for row in rows) == ["n1", "n2", "n3"]
    assert [row["address"] for row in rows if row["term"] is not None] == [front.url]


def test_status_reports_a_stopped_member(space: Space, tmp_path: Path) -> None:
    leader, stopped = space.cluster.leader(), space.cluster.followers()[0]
    with serving(f"location / {{ proxy_pass {leader.url}; }}") as nginx:
        environ = {"RUNSTATE_ENDPOINTS": nginx.url, "RUNSTATE_OPERATOR_KEY": OPERATOR_KEY}
        stopped.program.kill()
        try:
            eventually(
                lambda: f"degraded: {stopped.id}" in run(tmp_path, "status", environ=environ).out,
                within_seconds=60,
                what="a degraded status",
            )
        finally:
            space.cluster.heal()


@pytest.mark.parametrize("front", ["prefix"], indirect=True)
def test_a_space_is_exported_and_imported_with_its_names(front: Front, space: Space, tmp_path: Path) -> None:
    with Runstate(**options(space)) as client:
        for name in NAMES:
            client.scopes.join(name)
    environ = operator(front, space)
    for arguments in (["space", "export", space.id, "space.jsonl"], ["space", "import", "space.jsonl"]):
        done = run(tmp_path, *arguments, environ=environ)
        assert done.status == 0, done
    node, imported = space.cluster.nodes[0], done.out.strip()
    key = node.operator_call("POST", f"/spaces/{imported}/keys", {}).body["key"]
    runs = Space(space.cluster, imported, key).do(node, "GET", "/scopes")["scopes"]
    assert {run["name"] for run in runs} >= set(NAMES)


@pytest.mark.parametrize("front", ["prefix"], indirect=True)
def test_a_backup_is_downloaded(front: Front, space: Space, tmp_path: Path) -> None:
    done = run(tmp_path, "backup", "cluster.backup", environ=operator(front, space))  # it verifies the download
    assert done.status == 0, done


@pytest.mark.parametrize("front", ["prefix"], indirect=True)
def test_an_invalid_id_does_not_reach_another_record(front: Front, space: Space, tmp_path: Path) -> None:
    key_id = space.cluster.nodes[0].call("GET", "/v1/whoami", key=space.key).body["keyId"]
    done = run(tmp_path, "key", "revoke", f"x/../{key_id}", environ=operator(front, space))
    assert "invalid ID" in done.err
    assert space.do(space.cluster.nodes[0], "PUT", "/runs/still-valid", {})


def test_an_error_page_names_the_proxy(space: Space, tmp_path: Path) -> None:
    with serving(f"location / {{ proxy_pass http://{free_addresses(1)[0]}; }}") as nginx:
        done = run(tmp_path, "runs", environ={**space.environ(), "RUNSTATE_ENDPOINTS": nginx.url})
    assert "HTTP 502 from a proxy that got no response from a node" in done.err
