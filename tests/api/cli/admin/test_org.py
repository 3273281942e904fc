"""`runstate org` and `runstate usage`, against a real node."""

import json
from pathlib import Path

import pytest

from chaos.harness.cli import operator_flags
from chaos.harness.cluster import Cluster
from tests.api.support.cli import run

pytestmark = pytest.mark.slow


def test_plan_is_set_and_usage_is_shown(cluster: Cluster, tmp_path: Path) -> None:
    operator = operator_flags(cluster)
    made = run(tmp_path, "org", "create", "acme", "--operations", "1000", "--agents", "10", *operator)
    assert (made.status, made.err) == (0, "")
    organization = made.out.strip()
    changed = run(tmp_path, "org", "change", organization, "--agents", "none", "--spaces", "2", *operator)
    assert changed.out == f"{organization}: operationsPerMonth 1000, spaces 2\n"

    space = cluster.space(organization=organization)
    space.do(cluster.nodes[0], "POST", "/scopes", {})
    listed = run(tmp_path, "org", "list", *operator).out.splitlines()
    assert listed[0].split() == ["ID", "NAME", "STATE", "OPERATIONS", "AGENTS", "SPACES", "RESETS"]
    (line,) = (line for line in listed if line.startswith(organization))
    assert line.split()[1:-1] == ["acme", "1", "of", "1000", "0", "1", "of", "2"]
    shown = json.loads(run(tmp_path, "org", "show", organization, "--json", *operator).out)
    assert [(one["id"], one["operations"]) for one in shown["spaces"]] == [(space.id, 1)]
    here = run(tmp_path, "usage", environ=space.environ())
    assert here.status == 0, here.err
    assert line.split() in [other.split() for other in here.out.splitlines()]
    assert here.out.endswith("operations in this space: 1\n")
    (tmp_path / "api.key").write_text(space.key)
    assert run(tmp_path, "usage", "--api-key-file", "api.key", "--endpoints", cluster.urls[0]).out == here.out


def test_spaces_and_organizations_are_suspended_and_resumed(cluster: Cluster, tmp_path: Path) -> None:
    operator = operator_flags(cluster)
    organization = run(tmp_path, "org", "create", "late payers", *operator).out.strip()
    space = cluster.space(organization=organization)
    for what, id_ in (("org", organization), ("space", space.id)):
        assert run(tmp_path, what, "suspend", id_, *operator).status == 0
        assert space.call(cluster.nodes[0], "GET", "/usage").code == "SPACE_SUSPENDED"
        assert run(tmp_path, what, "resume", id_, *operator).status == 0
        assert space.call(cluster.nodes[0], "GET", "/usage").status == 200


@pytest.mark.parametrize(
    ("arguments", "status", "said"),
    [
        (("create", "x", "--agents", "few"), 64, "invalid"),
        (("create", "x", "--agents", "-1"), 70, "agentsAtOnce"),
        (("change", "org_default"), 64, "nothing to change"),
        (("change", "org_unheard", "--agents", "1"), 70, "organization 'org_unheard' not found"),
        (("suspend", "../spaces"), 70, "VALIDATION_FAILED"),
    ],
)
def test_invalid_arguments_are_reported(
    cluster: Cluster, tmp_path: Path, arguments: tuple[str, ...], status: int, said: str
) -> None:
    refused = run(tmp_path, "org", *arguments, *operator_flags(cluster))
    assert (refused.status, refused.out) == (status, "")
    assert said in refused.err
