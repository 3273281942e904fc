"""Queues (`mailboxes`), tasks, groups and work limits with the released clients 0.1.1 and 0.2.0."""

from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Space
from tests.clients.lookups import row
from tests.clients.program import ClientProgram

versions = pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])


def _life(cluster: Cluster, tmp_path: Path, version: str, script: str) -> tuple[Space, dict[str, Any]]:
    """Run a program in a new space, and return its output and the space."""
    first, second, _ = cluster.nodes
    space = cluster.space(version, permissions=("work", "resource_config", "read"))
    with ClientProgram(version, script, space, first, tmp_path, first.url, second.url) as program:
        return space, program.finish()


@versions
def test_message_lifecycle(shared_cluster: Cluster, tmp_path: Path, version: str) -> None:
    space, seen = _life(shared_cluster, tmp_path, version, "mailbox_life.py")
    assert seen == {
        "same": True,
        "other mode": "CONFLICT",
        "unknown": "NOT_FOUND",
        "empty": None,
        "one key": True,
        "full": "BACKLOG_FULL",
        "first": [True, {"text": "größe ✓", "big": 2**80}, 1, True],
        "redelivered to its place": [True, 2],
        "stale": "STALE_CLAIM",
        "renewal": "STALE_CLAIM",
        "second": None,
        "third": [3],
        "ended": "SCOPE_CANCELLED",
        "sent late": "SCOPE_CANCELLED",
        "renewed late": "SCOPE_CANCELLED",
        "handed back late": None,
        "mode": "INBOX",
        "in order": [0, None, "of another run", 0, 1, 2],
        "consumed": [["task", 1], "try 1 is bad", ["task", 2]],
        "consumed task": "SUCCEEDED",
    }
    third = shared_cluster.nodes[2]
    box = row(space, third, "mailboxes", "post/ü")["id"]
    shown = space.do(third, "GET", f"/mailboxes/{box}")
    assert (shown["ready"], shown["leased"], shown["dead"]) == (0, 0, 1)
    (dead,) = space.do(third, "GET", f"/mailboxes/{box}/dead")["messages"]
    assert (dead["payload"], dead["attempt"], dead["reason"]) == (None, 1, "rejected")


@versions
def test_task_lifecycle(shared_cluster: Cluster, tmp_path: Path, version: str) -> None:
    _, seen = _life(shared_cluster, tmp_path, version, "task_life.py")
    nothing: dict[str, list[str]] = {"grants": [], "consumptions": []}
    if version == "0.2.0":
        nothing["reservations"] = []

    def ended(state: str, outcome: object = None, reason: str | None = None) -> dict[str, object]:
        return {"state": state, "outcome": outcome, "reason": reason}

    assert seen == {
        "one key": True,
        "pending": ["PENDING", 0, "good:1", True],
        "not yet": "WAIT_TIMEOUT",
        "not admitted": "WAIT_TIMEOUT",
        "admitted": [True, {"text": "größe ✓"}, 1, nothing],
        "running": ["RUNNING", "b", 1],
        "succeeded": ended("SUCCEEDED", [1, None, "✓"]),
        "joined later": True,
        "cancelled too late": "SUCCEEDED",
        "without a result": ended("SUCCEEDED"),
        "rejected": ended("FAILED", reason="rejected"),
        "attempts": [[1, 2, 3, 4, 5], ended("FAILED", reason="attempts_exhausted")],
        "cancelled": "CANCELLED",
        "cancelled pending": ended("CANCELLED", reason="no more ✗"),
        "cancelled running": "CANCELLED",
        "renewal of a cancelled": "STALE_CLAIM",
        "completion of a cancelled": "STALE_CLAIM",
        "expired": ended("EXPIRED", reason="deadline"),
        "taken over": [True, 2],
        "late completion": "STALE_CLAIM",
        "still": "RUNNING",
        "recorded": ended("SUCCEEDED", "of the second"),
        "resources": dict.fromkeys(nothing, 1),
        "held back": None,
        "next": ["second", "SUCCEEDED"],
        "joined": [True, 2],
        "alone": ["PENDING", 0],
        "of another mailbox": "CONFLICT",
        "unknown pool": "NOT_FOUND",
        "unknown limit": "NOT_FOUND",
        "unknown task": "NOT_FOUND",
        "admitted late": "SCOPE_CANCELLED",
        "submitted late": "SCOPE_CANCELLED",
        "of an ended run": "CANCELLED",
    }


@versions
def test_group_lifecycle(shared_cluster: Cluster, tmp_path: Path, version: str) -> None:
    _, seen = _life(shared_cluster, tmp_path, version, "group_life.py")
    accepted = {"outcome": "SUCCEEDED", "outcomeReason": "accepted"}
    assert seen == {
        "unknown": "NOT_FOUND",
        "one member": True,
        "not finished": "CONFLICT",
        "in order": True,
        "opposite": "CONFLICT",
        "open": ["OPEN", 4, 0, 1],
        "decided": accepted,
        "finalized": ["FINALIZED", 4, 1, 1],
        "leftover": {"state": "CANCELLED", "outcome": None, "reason": "group_finalized"},
        "renewal of a leftover": "SCOPE_CANCELLED",
        "settled": "late, but in its lease",
        "too late": "CONFLICT",
        "sealed": "CONFLICT",
        "unchanged": accepted,
        "no threshold": "VALIDATION_FAILED",
        "open still": "WAIT_TIMEOUT",
        "unreachable": ["FINALIZED", "FAILED", "unreachable"],
        "left alone": "PENDING",
        "not sealed": "WAIT_TIMEOUT",
        "all terminal": ["FINALIZED", {"outcome": "SUCCEEDED", "outcomeReason": "all_terminal"}],
        "deadline": [{"outcome": "FAILED", "outcomeReason": "deadline"}, "CANCELLED"],
        "with its run": [{"outcome": "FAILED", "outcomeReason": "scope_cancelled"}, "scope_cancelled"],
        "ended": "SCOPE_CANCELLED",
    }


@versions
def test_work_limit_lifecycle(shared_cluster: Cluster, tmp_path: Path, version: str) -> None:
    space, seen = _life(shared_cluster, tmp_path, version, "work_limits.py")
    assert seen == {
        "same": True,
        "made": ["reviews/ü", 3, 0, True],
        "of its own run": True,
        "differs": "CONFLICT",
        "unknown": "NOT_FOUND",
        "none": "VALIDATION_FAILED",
        "stopped": "SCOPE_CANCELLED",
    }
    listed = space.do(shared_cluster.nodes[2], "GET", "/work-limits")["workLimits"]
    assert listed == [], "work limits of ended runs must not be listed"
