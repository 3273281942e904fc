"""Diagnostics and setup with the released clients: `status` and `setup` in 0.3.0, `diagnostics` in 0.1.1 and 0.2.0."""

from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.waiting import eventually
from tests.clients.lookups import row
from tests.clients.program import ClientProgram

_names = count()


@pytest.fixture
def run() -> str:
    """A new run in the shared space."""
    return f"ops {next(_names)}"


# ---------------------------------------------------------------------- status


@pytest.mark.parametrize(("end", "state"), [("cancel", "stopped"), ("complete", "finished")])
def test_status_shows_workers_waiters_and_final_state(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str, end: str, state: str
) -> None:
    first, second, _ = shared_cluster.nodes
    scope = shared_space.do(first, "PUT", f"/runs/{quote(run)}", {})["id"]
    pool = shared_space.do(first, "POST", "/permits", {"name": run, "units": 1})["id"]
    ann = {"scopeId": scope, "holder": "ann", "holderSession": "s", "leaseSeconds": 600}
    shared_space.do(first, "POST", f"/permits/{pool}/acquire", ann)
    shared_space.do(first, "POST", "/claims", {**ann, "key": "k"})
    shared_space.do(first, "POST", f"/permits/{pool}/wait", {"scopeId": scope, "units": 1, "holder": "bob"})
    with ClientProgram("0.3.0", "status_on_and_on.py", shared_space, second, tmp_path, run) as watcher:
        assert watcher.wait_for("status") == {
            "run": [True, run, "running", False],
            "workers": [["ann", 2, True]],
            "waiting": [["slots", run, 1]],
        }
        shared_space.do(first, "POST", f"/scopes/{scope}/{end}", {})
        last = watcher.finish()["status"]
    assert (last["run"], last["waiting"]) == ([True, run, state, False], [])


def test_status_shows_an_expired_run(shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str) -> None:
    node = shared_cluster.nodes[0]
    with ClientProgram("0.3.0", "status_on_and_on.py", shared_space, node, tmp_path, run, "2s") as watcher:
        assert watcher.finish()["done"]
        states = [line["status"]["run"] for line in watcher.seen() if "status" in line]
    assert states[0] == [True, run, "running", True]
    assert states[-1] == [True, run, "expired", True]


def test_status_omits_workers_without_read_permission(shared_cluster: Cluster, tmp_path: Path, run: str) -> None:
    space = shared_cluster.space(permissions=("work",))
    first, second, _ = shared_cluster.nodes
    held = {"key": "k", "holder": "h", "holderSession": "s"}
    with ClientProgram("0.3.0", "status_on_and_on.py", space, first, tmp_path, run) as watcher:
        watcher.wait_for("status")
        scope = space.do(second, "PUT", f"/runs/{quote(run)}", {})["id"]
        space.do(second, "POST", "/claims", {**held, "scopeId": scope})
        eventually(lambda: len(watcher.seen()) > 5, within_seconds=20, what=watcher.program.log_tail)
        space.do(second, "POST", f"/scopes/{scope}/cancel", {})
        assert watcher.finish()["done"]
    assert {(*line["status"]["workers"], *line["status"]["waiting"]) for line in watcher.seen()[:-1]} == {()}


# ---------------------------------------------------------------------- diagnostics


@pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])
def test_diagnostics_of_a_run_and_of_the_space(shared_cluster: Cluster, tmp_path: Path, version: str) -> None:
    first, second, third = shared_cluster.nodes
    space = shared_cluster.space(version, permissions=("work", "resource_config", "read"))
    root = space.do(first, "POST", "/scopes", {"name": "root"})["id"]
    child = space.do(second, "POST", "/scopes", {"parentId": root})["id"]
    other = space.do(third, "POST", "/scopes", {})["id"]
    pool = space.do(first, "POST", "/permits", {"name": "gpus", "units": 3})["id"]
    quota = space.do(first, "POST", "/allowances", {"name": "calls", "unitsLimit": 1, "windowSeconds": 86_400})["id"]
    ann = {"holder": "ann", "holderSession": "s"}
    claim = space.do(first, "POST", "/claims", {"key": "k", "scopeId": root, **ann, "leaseSeconds": 600})
    space.do(second, "POST", "/once/acquire", {"key": "piece", "scopeId": child, **ann, "leaseSeconds": 300})
    for holder in ("ann", "bob"):
        unit = {"scopeId": child, "holder": holder, "holderSession": "s", "leaseSeconds": 600}
        space.do(third, "POST", f"/permits/{pool}/acquire", unit)
    space.do(third, "POST", "/claims", {"key": "elsewhere", "scopeId": other, **ann, "holder": "cem"})
    space.do(third, "POST", f"/permits/{pool}/wait", {"scopeId": other, "units": 2, "holder": "cem"})
    space.do(third, "POST", f"/permits/{pool}/wait", {"scopeId": child, "units": 2, "holder": "bob"})
    space.do(second, "POST", f"/allowances/{quota}/consume", {"scopeId": root, "holder": "ann"})
    space.do(
        second, "POST", f"/allowances/{quota}/wait", {"scopeId": root, "units": 1, "holder": "dan", "ttlSeconds": 600}
    )
    with ThreadPoolExecutor(1) as threads:
        eve = {"key": "k", "scopeId": root, "holder": "eve", "holderSession": "s", "waitMs": 30_000}
        waits = threads.submit(space.call, second, "POST", "/claims", eve)
        eventually(
            lambda: space.do(first, "GET", "/ops/waits")["waitingClaims"], within_seconds=10, what="eve stands in line"
        )
        with ClientProgram(version, "diagnostics.py", space, third, tmp_path, root, "scp_unheard") as program:
            seen = program.finish()
        space.do(first, "POST", "/claims/k/release", {"token": claim["token"]})
        assert waits.result().status == 201
    view, everything = seen["run"], seen["waits"]
    assert (view["run"]["id"], view["run"]["name"], view["run"]["effective"]) == (root, "root", "ACTIVE")
    assert [(one["holder"], sorted(one["keys"])) for one in view["workers"]] == [
        ("ann", ["gpus", "k", "piece"]),
        ("bob", ["gpus"]),
    ]
    assert all(one["earliestLeaseExpiry"].endswith("Z") for one in view["workers"])
    assert view["workers"][0]["earliestLeaseExpiry"] < view["workers"][1]["earliestLeaseExpiry"]
    assert seen["workers"] == view["workers"]
    assert [_place(one, "permit") for one in view["waiting"]] == [("gpus", 2, "bob", child)]
    assert [_place(one, "permit") for one in everything["waiting"]] == [
        ("gpus", 2, "cem", other),
        ("gpus", 2, "bob", child),
    ]
    for told in (view, everything):
        assert [_place(one, "allowance") for one in told["waitingAllowances"]] == [("calls", 1, "dan", root)]
        assert [(one["key"], one["holder"]) for one in told["waitingClaims"]] == [("k", "eve")]
        assert claim["token"] not in str(told)
    assert seen["unknown"] == "NOT_FOUND"
    # Every node can explain a waiter, given its reported ID.
    (waits_for_units,) = view["waiting"]
    told = space.do(second, "GET", f"/ops/explain/{waits_for_units['waiterId']}")
    assert [reason["code"] for reason in told["reasons"]] == ["LINE", "UNITS"]
    assert (told["name"], told["position"], told["reasons"][1]["missing"]) == ("gpus", 2, 3)


def _place(told: dict[str, Any], kind: str) -> tuple[str, int, str, str]:
    return told[kind], told["units"], told["holder"], told["scopeId"]


# ---------------------------------------------------------------------- setup


def test_setup_creates_resources_only_with_config_permission(shared_cluster: Cluster, tmp_path: Path) -> None:
    node = shared_cluster.nodes[0]
    space = shared_cluster.space(permissions=("work", "resource_config", "read"))
    key = node.operator_call("POST", f"/spaces/{space.id}/keys", {"name": "worker", "permissions": ["work"]})
    worker = Space(shared_cluster, space.id, key.body["key"])

    def set_up(caller: Space) -> dict[str, Any]:
        with ClientProgram("0.3.0", "setup_all.py", caller, node, tmp_path) as program:
            return program.finish()

    seen = set_up(worker)
    assert (seen["all"], seen["looked up"], seen["new"]) == ("FORBIDDEN", "NOT_FOUND", "FORBIDDEN")
    expected = {
        "all": "fine",
        "again": "fine",
        "looked up": "fine",
        "another limit": "CONFLICT",
        "another window": "CONFLICT",
        "other slots": "CONFLICT",
        "another budget": "CONFLICT",
        "another currency": "CONFLICT",
        "unknown": "NOT_FOUND",
        "new": "fine",
    }
    assert set_up(space) == expected
    assert set_up(worker) == expected
    for kind, name, settings in (
        ("allowances", "größe/calls", {"unitsLimit": 100, "windowSeconds": 60}),
        ("permits", "größe/browsers", {"unitsTotal": 4}),
        ("budgets", "größe/tokens", {"limitMinor": "12500", "currency": "EUR", "scale": 3}),
    ):
        assert settings.items() <= row(space, node, kind, name).items()
