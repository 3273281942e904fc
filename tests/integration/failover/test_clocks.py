"""One node's wall clock is wrong, either from startup or after a jump.

Leases, runs, timers, quota windows and budget periods are unaffected, and the cluster's time stays correct.
"""

import time
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.waiting import eventually

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
YEARS_MS = 75 * 365 * 24 * HOUR_MS
TOLERANCE_S = 10.0
STEPS_AT = 150  # a leader reads its clock about twenty times a second
WINDOW_S = 60


def told_ms(text: str) -> float:
    return datetime.fromisoformat(text).timestamp() * 1000


def today() -> date:
    return datetime.fromtimestamp(time.time(), UTC).date()


def told_offset_ms(through: Node, of: Node) -> float:
    (offset_ms,) = [
        one["clockOffsetMs"] for one in through.operator_call("GET", "/cluster").body["members"] if one["id"] == of.id
    ]
    return 0.0 if offset_ms is None else float(offset_ms)


def lead(node: Node) -> None:
    """Request a leadership transfer to the node until it succeeds."""
    eventually(
        lambda: node.operator_call("POST", "/cluster/transfer", {"nodeId": node.id}).status == 200,
        within_seconds=15,
        what=f"{node.id} leads",
    )


class Timed:
    """Resources that depend on wall time. Each must become due on time, and not earlier."""

    def __init__(self, space: Space, node: Node) -> None:
        self.space, self.node = space, node
        self.scope = self._do("PUT", "/runs/timed", {})["id"]
        self.near, self.far = (
            self._do("POST", "/timers", {"scopeId": self.scope, "afterSeconds": seconds}) for seconds in (6, 1_800)
        )
        quota = self._do("POST", "/allowances", {"name": "q", "unitsLimit": 1, "windowSeconds": WINDOW_S})
        self.quota = f"/allowances/{quota['id']}"
        taken = self._do("POST", f"{self.quota}/consume", {"scopeId": self.scope, "holder": "h"})
        self.window_start_ms = told_ms(taken["windowStart"])
        wanted = {"scopeId": self.scope, "units": 1, "holder": "h", "ttlSeconds": 600}
        self.waiter = self._do("POST", f"{self.quota}/wait", wanted)["waiterId"]
        money = {"name": "b", "currency": "USD", "scale": 2, "limitMinor": "10", "resetEvery": "DAY"}
        self.budget = f"/budgets/{self._do('POST', '/budgets', money)['id']}"
        self.day = today()
        amount = {"scopeId": self.scope, "holder": "h", "amountMinor": "3"}
        reserved = self._do("POST", f"{self.budget}/reserve", amount)["reservationId"]
        self._do("POST", f"{self.budget}/settle", {"reservationId": reserved, "amountMinor": "3", "workKey": "w"})

    def check(self) -> None:
        """Wait for the timer, and past the next minute boundary if it is close."""
        fired = self.space.do(self.node, "GET", f"/timers/{self.near['id']}?waitMs=20000", within_seconds=25)
        assert fired["state"] == "FIRED"
        assert 0 <= told_ms(fired["firedAt"]) - told_ms(self.near["fireAt"]) < TOLERANCE_S * 1000
        assert abs(told_ms(fired["fireAt"]) - told_ms(self.near["now"]) - 6_000) < 1_000
        assert self._do("GET", f"/timers/{self.far['id']}")["state"] == "ARMED"
        quota = self._do("GET", self.quota)
        windows = (told_ms(quota["windowStart"]) - self.window_start_ms) / (WINDOW_S * 1000)
        assert windows in (0, 1)
        assert (quota["waiting"], quota["remaining"]) == (1 - windows, 0)
        assert self._do("GET", self.budget)["spentMinor"] == "3" or today() != self.day

    def _do(self, method: str, path: str, body: Any = None) -> dict[str, Any]:
        answer: dict[str, Any] = self.space.do(self.node, method, path, body)
        return answer


@pytest.mark.parametrize(
    ("when", "step_ms"), [("at election", -HOUR_MS), ("within a term", YEARS_MS)], ids=["-1 h", "+75 years"]
)
def test_wrong_leader_clock_expires_nothing_early(tmp_path: Path, step_ms: int, when: str) -> None:
    with Cluster(tmp_path / "cluster") as cluster:
        wrong = cluster.nodes[0]
        if when == "at election":
            cluster.configure(wrong, clock_skew_ms=step_ms)
        else:
            cluster.configure(wrong, failpoints=[f"clock.wall=step:{step_ms}@{STEPS_AT}"])
        cluster.start()
        space = cluster.space()
        lead(wrong)
        other = cluster.followers()[0]
        in_a_minute = datetime.fromtimestamp(time.time() + 60).astimezone().isoformat()
        scope = space.do(other, "PUT", "/runs/clocks", {"deadline": in_a_minute})["id"]
        claim = {"key": "k", "scopeId": scope, "holder": "h", "holderSession": "s", "leaseSeconds": 30}
        held = space.do(other, "POST", "/claims", claim)
        timed = Timed(space, other)
        made: list[float] = []
        until = float("inf") if when == "within a term" else time.monotonic() + 2
        while time.monotonic() < until:
            if until == float("inf") and "clock steps" in wrong.program.output():
                until = time.monotonic() + 2
            node = cluster.nodes[len(made) % 3]
            made.append(told_ms(space.do(node, "POST", "/scopes", {"parentId": scope})["createdAt"]))
            renewed = space.do(node, "POST", "/claims/k/renew", {"token": held["token"]})
            assert renewed["generation"] == held["generation"]
            assert abs(made[-1] - time.time() * 1000) < TOLERANCE_S * 1000
            time.sleep(0.1)
        eventually(
            lambda: all(abs(told_offset_ms(node, wrong) - step_ms) < TOLERANCE_S * 1000 for node in cluster.nodes),
            within_seconds=10,
            what="operators are told at every node whose clock is wrong",
        )
        assert made == sorted(made)
        assert cluster.leader() is wrong or when == "at election"
        assert space.do(other, "GET", f"/scopes/{scope}")["effective"] == "ACTIVE"
        # The unrenewed lease expires, but not early.
        began = time.monotonic()
        space.do(other, "POST", "/claims", {**claim, "key": "short", "leaseSeconds": 2})
        lapsed = "LAPSED"
        eventually(
            lambda: space.do(other, "GET", f"/claims?scopeId={scope}&key=short")["claims"][0]["state"] == lapsed,
            within_seconds=15,
            what="a lease that nobody renews lapses",
        )
        assert time.monotonic() - began >= 1.5
        timed.check()
        assert len(set(cluster.digests().values())) == 1
