"""Failpoints are off by default, and act on exactly the configured hits."""

import errno
import subprocess
import sys
import time
from signal import SIGKILL

import pytest

from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.failpoints import POINTS, Failpoints
from runstate_cluster.wal.store import AFTER_COMMIT, BEFORE_COMMIT


def test_unarmed_point_does_nothing() -> None:
    Failpoints().reach(BEFORE_COMMIT)


def test_point_acts_only_on_the_configured_hit() -> None:
    points = Failpoints([f"{BEFORE_COMMIT}=fail@3"])
    points.reach(BEFORE_COMMIT)
    points.reach(AFTER_COMMIT)
    points.reach(BEFORE_COMMIT)
    with pytest.raises(OSError, match=r"failpoint journal\.before_commit"):
        points.reach(BEFORE_COMMIT)
    points.reach(BEFORE_COMMIT)


def test_a_point_can_be_armed_and_disarmed_while_running() -> None:
    points, seen = Failpoints(), []
    points.arm(BEFORE_COMMIT, seen.append)
    points.reach(BEFORE_COMMIT)
    assert seen == [BEFORE_COMMIT]
    points.arm(BEFORE_COMMIT, seen.append)
    points.disarm(BEFORE_COMMIT)
    points.reach(BEFORE_COMMIT)
    assert seen == [BEFORE_COMMIT]


@pytest.mark.parametrize(
    "rest",
    ["", "=explode", "=fail@x", "=fail@1-x", "=fail@-3", "=fail:3", "=stall", "=stall:long", "=step:", "=drop:1"],
)
def test_rejects_a_malformed_spec(rest: str) -> None:
    with pytest.raises(ValueError, match="point=action"):
        Failpoints([BEFORE_COMMIT + rest])


@pytest.mark.parametrize(
    ("action", "kind", "code"),
    [
        ("fail", OSError, errno.EIO),
        ("full", OSError, errno.ENOSPC),
        ("memory", MemoryError, None),
        ("recursion", RecursionError, None),
        ("interrupt", KeyboardInterrupt, None),
    ],
)
def test_actions_raise_the_errors_of_real_faults(action: str, kind: type[BaseException], code: int | None) -> None:
    with pytest.raises(kind, match="failpoint") as raised:
        Failpoints([f"{BEFORE_COMMIT}={action}"]).reach(BEFORE_COMMIT)
    assert getattr(raised.value, "errno", None) == code


def test_reach_returns_the_action_for_a_range_of_hits() -> None:
    points = Failpoints([f"{BEFORE_COMMIT}=drop@2-3", f"{BEFORE_COMMIT}=step:-50@5", f"{BEFORE_COMMIT}=late@5-5"])
    assert [points.reach(BEFORE_COMMIT) for _ in range(6)] == [None, "drop", "drop", None, "late", None]
    assert not points.enabled


def test_stall_blocks_for_the_given_time() -> None:
    began = time.monotonic()
    Failpoints([f"{BEFORE_COMMIT}=stall:0.05"]).reach(BEFORE_COMMIT)
    assert time.monotonic() - began >= 0.05


def test_unknown_point_error_lists_the_known_ones() -> None:
    with pytest.raises(ValueError, match=r"unknown; choose from .*journal\.after_commit"):
        Failpoints(["journal.never=fail"])


def test_two_points_cannot_have_one_name() -> None:
    with pytest.raises(AssertionError, match="twice"):
        failpoints.declare(BEFORE_COMMIT, "again")
    assert POINTS[BEFORE_COMMIT]


def test_kill_ends_the_process_like_a_power_loss() -> None:
    reach = f"failpoints.Failpoints(['{BEFORE_COMMIT}=kill']).reach(BEFORE_COMMIT)"
    code = f"from runstate_cluster.wal.store import *; {reach}"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == -SIGKILL
