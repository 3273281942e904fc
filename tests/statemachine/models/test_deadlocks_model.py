"""Check deadlock detection against an oracle that tries every order in which the holders could finish.

Clients start and end waits, and their reports arrive late, out of order or never.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import count, permutations
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from tests.statemachine.support.driver import Driver

POOL_UNITS = 3
INDEX = st.integers(0, 11)
RESOURCES = ("claim", "once", "job", "job with a slot", "1 slot", "2 slots")


@dataclass(eq=False)
class Holder:
    """One lease. `target` is the fields of a wait for it, unless it is a grant."""

    proof: dict[str, str]
    target: dict[str, Any] | None
    units: int = 0
    waits: dict[str, dict[str, Any]] = field(default_factory=dict)
    checkpoint: str | None = None


class DeadlockModel(RuleBasedStateMachine):
    @initialize(resources=st.lists(st.sampled_from(RESOURCES), min_size=1, max_size=5))
    def begin(self, resources: list[str]) -> None:
        self.driver = driver = Driver(reload_every=10)
        self.run = driver.do("scopes.create")["id"]
        self.pool = driver.do("permits.create", name="pool", units=POOL_UNITS)["id"]
        self.holders: list[Holder] = []
        self.in_flight: list[tuple[Holder, dict[str, Any]]] = []
        self.were_stuck: set[str] = set()
        self.ids = count()
        for resource in resources:
            self._hold(resource)
        needs = {"pools": [{"name": "pool", "units": 2}]}
        queue = driver.do("mailboxes.create", name="unserved")["id"]
        pending = driver.do("tasks.submit", scope_id=self.run, mailbox_id=queue, task_key="pending", requirements=needs)
        self.pending = {"taskId": pending["taskId"]}
        self.targets = [holder.target for holder in self.holders if holder.target] + [self.pending]
        self.targets += [{"permitId": self.pool, "units": units} for units in (1, POOL_UNITS)]

    def _hold(self, resource: str) -> None:
        do, key = self.driver.do, f"k{next(self.ids)}"
        who = {"scope_id": self.run, "holder": key, "holder_session": "s", "lease_seconds": 3600}
        units = {"job with a slot": 1, "1 slot": 1, "2 slots": 2}.get(resource, 0)
        if units + sum(holder.units for holder in self.holders) > POOL_UNITS:
            return
        if resource in ("claim", "once"):
            token = do("claims.acquire" if resource == "claim" else "once.acquire", key=key, **who)["token"]
            name = {f"{resource}Key": key}
            self.holders.append(Holder({"token": token, **name}, {"scopeId": self.run, **name}))
        elif resource.startswith("job"):
            queue = do("mailboxes.create", name=key, requirements={"pools": [{"name": "pool"}] * units})["id"]
            do("tasks.submit", scope_id=self.run, mailbox_id=queue, task_key=key)
            job = do("tasks.admit", mailbox_id=queue, **who)
            self.holders.append(Holder({"token": job["token"]}, {"taskId": job["taskId"]}, units))
        else:
            token = do("permits.acquire", permit_id=self.pool, units=units, **who)["token"]
            self.holders.append(Holder({"token": token}, None, units))

    # ------------------------------------------------------------------ the oracle

    def _can_end(self, wait: dict[str, Any], finished: set[Holder]) -> bool:
        remaining = [holder for holder in self.holders if holder not in finished]
        units = 2 if wait.get("taskId") == self.pending["taskId"] else wait.get("units", 0)
        if units:
            return sum(holder.units for holder in remaining) + units <= POOL_UNITS
        return not any(holder.target and holder.target.items() <= wait.items() for holder in remaining)

    def _stuck(self) -> set[str]:
        """Return the IDs of the waits that end in no order."""
        waits = {id_: wait for holder in self.holders for id_, wait in holder.waits.items()}
        stuck = set(waits)
        for order in permutations(self.holders):
            finished: set[Holder] = set()
            for holder in order:
                if all(self._can_end(wait, finished) for wait in holder.waits.values() if not wait["suspected"]):
                    finished.add(holder)
            stuck -= {id_ for id_, wait in waits.items() if wait["suspected"] or self._can_end(wait, finished)}
        return stuck

    # ------------------------------------------------------------------ clients

    def _observe(self, holder: Holder) -> dict[str, Any]:
        checkpoint = {} if holder.checkpoint is None else {"checkpoint": holder.checkpoint}
        return {**holder.proof, **checkpoint, "waits": list(holder.waits.values())}

    def _send(self, holder: Holder, report: dict[str, Any]) -> str | None:
        """Return the ID of the victim, if the response names one."""
        result = self.driver.do("waits.report", advance_ms=1, **report)
        if result.code != "DEADLOCK":
            holder.checkpoint = result["checkpoint"]
            return None
        assert result.details["waitId"] in self.were_stuck
        assert result.details["waitId"] in [wait["id"] for wait in report["waits"]]
        return str(result.details["waitId"])

    @rule(who=INDEX, what=INDEX, timeout_ms=st.sampled_from([None, None, 5_000, 60_000]), doubt=st.integers(0, 5))
    def start_wait(self, who: int, what: int, timeout_ms: int | None, doubt: int) -> None:
        holder, id_ = self.holders[who % len(self.holders)], str(next(self.ids))
        timeout = {} if timeout_ms is None else {"timeoutMs": timeout_ms}
        if len(holder.waits) < 3:
            holder.waits[id_] = {
                "id": id_,
                **self.targets[what % len(self.targets)],
                **timeout,
                "suspected": doubt == 5,
            }
            self.were_stuck |= self._stuck()
            self._send(holder, self._observe(holder))

    @rule(who=INDEX)
    def give_up_silently(self, who: int) -> None:
        self.holders[who % len(self.holders)].waits.clear()

    @rule(who=INDEX, late=st.booleans())
    def report(self, who: int, late: bool) -> None:
        holder = self.holders[who % len(self.holders)]
        if late:
            self.in_flight.append((holder, self._observe(holder)))
        else:
            self._send(holder, self._observe(holder))

    @precondition(lambda self: self.in_flight)
    @rule(which=INDEX)
    def deliver_late_report(self, which: int) -> None:
        self._send(*self.in_flight.pop(which % len(self.in_flight)))

    @rule()
    def pass_time(self) -> None:
        self.driver.apply(advance_ms=8_000)

    def teardown(self) -> None:
        """Once all reports are current, each deadlock has a victim, and no wait outside a deadlock is one."""
        if not hasattr(self, "targets"):
            return
        for holder in self.holders:  # a rejected report changes nothing, so start from none
            self._send(holder, {**holder.proof, "waits": []})
        while True:
            self.were_stuck = self._stuck()
            for _ in range(4):
                victims = [(each, id_) for each in self.holders if (id_ := self._send(each, self._observe(each)))]
            assert bool(victims) == bool(self.were_stuck)
            if not victims:
                return
            for holder, id_ in victims:
                assert id_ in self._stuck(), "another victim has already broken this deadlock"
                del holder.waits[id_]
                holder.checkpoint = None
            for holder, _ in victims:
                self._send(holder, self._observe(holder))


TestDeadlocks = pytest.mark.slow(DeadlockModel.TestCase)
