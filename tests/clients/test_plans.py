"""How the released clients report that a plan's limit is reached."""

from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Space
from tests.clients.program import ClientProgram


def planned(cluster: Cluster, **plan: int) -> tuple[Space, str]:
    """Return a space whose organization has this plan, and the organization's URL path."""
    node = cluster.nodes[0]
    organization = node.operator_call("POST", "/organizations", {"name": "acme", "plan": plan}).body["id"]
    return cluster.space(permissions=("work", "read"), organization=organization), f"/organizations/{organization}"


@pytest.mark.parametrize(
    ("version", "limited", "refused"),
    [
        ("0.1.1", "RateLimitError", "AuthenticationError"),
        ("0.2.0", "RateLimitError", "AuthenticationError"),
    ],
)
def test_plan_limits_and_suspension_raise_typed_errors(
    shared_cluster: Cluster, tmp_path: Path, version: str, limited: str, refused: str
) -> None:
    first, second, third = shared_cluster.nodes
    space, organization = planned(shared_cluster, agentsAtOnce=1, operationsPerMonth=20)
    with ClientProgram(version, "plan_ends.py", space, first, tmp_path, first.url, second.url) as program:
        assert program.wait_for("crowded") == [limited, "CONCURRENCY_LIMITED"]
        assert program.wait_for("exhausted") == [limited, "OPERATIONS_EXHAUSTED"]
        assert program.wait_for("handed back") is True
        assert third.operator_call("PATCH", organization, {"suspended": True}).status == 200
        assert program.finish()["suspended"] == [refused, "SPACE_SUSPENDED"]


def test_once_waits_at_agent_limit_and_fails_at_operation_limit(shared_cluster: Cluster, tmp_path: Path) -> None:
    node = shared_cluster.nodes[0]
    space, _ = planned(shared_cluster, agentsAtOnce=1, operationsPerMonth=20)
    run = space.do(node, "POST", "/scopes", {})["id"]
    claim: dict[str, Any] = {"key": "k", "scopeId": run, "holder": "h", "holderSession": "s", "leaseSeconds": 600}
    token = space.do(node, "POST", "/claims", claim)["token"]
    with ClientProgram("0.3.0", "plan_ends_once.py", space, node, tmp_path) as program:
        program.wait_for("asks")
        assert not any("first" in said for said in program.seen())
        space.do(node, "POST", "/claims/k/release", {"token": token})
        assert program.finish() == {
            "asks": True,
            "first": 0,
            "exhausted": ["AuthError", "OPERATIONS_EXHAUSTED"],
            "still told": 0,
        }
