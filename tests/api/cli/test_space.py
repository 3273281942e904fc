"""`runstate space`, against a real node."""

import json
from pathlib import Path

from chaos.harness.cli import operator_flags
from chaos.harness.cluster import Cluster
from tests.api.support.cli import run


def test_a_space_is_created_and_listed(cluster: Cluster, tmp_path: Path) -> None:
    made = run(tmp_path, "space", "create", "Größe", *operator_flags(cluster))
    assert (made.status, made.err) == (0, "")
    space_id = made.out.strip()
    listed = run(tmp_path, "space", "list", *operator_flags(cluster))
    assert listed.status == 0
    assert listed.out.startswith("ID ")
    assert [line.split()[:2] for line in listed.out.splitlines() if line.startswith(space_id)] == [[space_id, "Größe"]]


def test_create_and_list_print_json(cluster: Cluster, tmp_path: Path) -> None:
    made = json.loads(run(tmp_path, "space", "create", "j", "--json", *operator_flags(cluster)).out)
    assert made["name"] == "j"
    listed = json.loads(run(tmp_path, "space", "list", "--json", *operator_flags(cluster)).out)
    assert made["id"] in [space["id"] for space in listed]


def test_a_space_is_imported_into_an_organization(cluster: Cluster, tmp_path: Path) -> None:
    flags = operator_flags(cluster)
    organization = run(tmp_path, "org", "create", "research", *flags).out.strip()
    assert run(tmp_path, "space", "export", cluster.space().id, "space.jsonl", *flags).status == 0
    moved = run(tmp_path, "space", "import", "space.jsonl", "--organization", organization, *flags).out.strip()
    listed = json.loads(run(tmp_path, "space", "list", "--json", *flags).out)
    assert [space["organizationId"] for space in listed if space["id"] == moved] == [organization]


def test_reports_an_error_response(cluster: Cluster, tmp_path: Path) -> None:
    refused = run(tmp_path, "space", "create", "", *operator_flags(cluster))
    assert refused.status == 70
    assert refused.out == ""
    assert refused.err.startswith("runstate: VALIDATION_FAILED: name")


def test_wrong_operator_key_is_rejected_without_showing_it(cluster: Cluster, tmp_path: Path) -> None:
    refused = run(
        tmp_path,
        "space",
        "list",
        "--endpoints",
        cluster.urls[0],
        environ={"RUNSTATE_OPERATOR_KEY": "wrong"},
    )
    assert refused.status == 70
    assert refused.err.startswith("runstate: UNAUTHENTICATED: ")
    assert "wrong" not in refused.err


def test_the_operator_limits_a_space_and_purges_it_when_it_is_full(cluster: Cluster, tmp_path: Path) -> None:
    space, node, flags = cluster.space(), cluster.leader(), operator_flags(cluster)
    old = space.do(node, "PUT", "/runs/old", {})["id"]
    space.do(node, "POST", f"/scopes/{old}/complete", {})
    changed = run(tmp_path, "space", "change", space.id, "--max-bytes", "700", "--auto-purge", "off", *flags)
    assert changed.out.endswith(" of 700 bytes; automatic purging is off\n")
    assert f"`runstate space change {space.id} --max-bytes" in str(space.call(node, "PUT", "/runs/new", {}).body)
    assert run(tmp_path, "space", "purge", space.id, "--yes", *flags).out.startswith("purged 1 run; ")
    changed = run(tmp_path, "space", "change", space.id, "--auto-purge", "on", "--purge-grace", "1m", *flags)
    assert changed.out.endswith("automatic purging is on, after 60s\n")
    assert space.call(node, "GET", f"/scopes/{old}").status == 404
