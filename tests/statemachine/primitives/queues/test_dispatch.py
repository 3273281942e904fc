"""Dispatch: delivery order, cost that is independent of the number of blocked tasks, and offers to long polls."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import pytest

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Offer
from runstate_statemachine.primitives.queues import records as queue_records
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import DISPATCH, READY, Message
from runstate_statemachine.primitives.queues.resources import NO_REQUIREMENTS, ResourceRequirements
from runstate_statemachine.primitives.queues.selection import dispatch
from runstate_statemachine.primitives.queues.selection.dispatch import OFFERED_MAX, SKIPPED_MAX
from runstate_statemachine.primitives.queues.state import QUEUES, Queue
from runstate_statemachine.primitives.tasks import admission
from runstate_statemachine.primitives.tasks.admission import AdmitTask, TaskAdmitted
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.store.dispatch_index import DispatchIndex
from runstate_statemachine.store.tables import Rows, Table
from runstate_statemachine.tenancy.organizations import DEFAULT, ORGANIZATIONS
from tests.statemachine.support.driver import Driver

MANY = 5_000


class Yard:
    """A run with a queue and a full pool. Records bypass the log, and go to only one replica if `alone` is set."""

    def __init__(self, mode: str = "WORK", *, alone: bool = False) -> None:
        self.driver = Driver(checked=False)
        self._alone = alone
        self.root = self.new_run()
        self.box = str(self.driver.do("mailboxes.create", name="jobs", mode=mode)["id"])
        self.pool = str(self.driver.do("permits.create", name="gpu", units=2)["id"])
        lease = {"holder": "ann", "holder_session": "s1", "lease_seconds": 3600}
        self.driver.do("permits.acquire", permit_id=self.pool, scope_id=self.root, units=2, **lease)
        self.blocked = ResourceRequirements(pools=((self.pool, 1),))
        rate = self.driver.do("allowances.create", name="rate", units_limit=9, window_seconds=60)
        self.free = ResourceRequirements(quotas=((str(rate["id"]), 1),))
        self._number = 0
        self._scopes: dict[str, tuple[str, ...]] = {self.root: (self.root,)}

    def new_run(self, **given: Any) -> str:
        return str(self.driver.do("scopes.create", **given)["id"])

    @property
    def mailbox(self) -> Queue:
        return self.driver.first.store.rows(QUEUES)[self.box]

    def gate(self, **changes: Any) -> str:
        """Create a run below the root, bypassing the log."""
        self._number += 1
        root, id_ = self.driver.first.store.rows(RUNS)[self.root], f"scp_{self._number:020x}"
        self._write(RUNS, msgspec.structs.replace(root, id=id_, parent_id=root.id, depth=2, **changes))
        self._scopes[id_] = (self.root, id_)
        return id_

    def cancel(self, gate: str) -> None:
        """End a run, and leave its contents to the sweep."""
        self._write(RUNS, msgspec.structs.replace(self.driver.first.store.rows(RUNS)[gate], state="CANCELLED"))

    def put(self, needs: ResourceRequirements | None = None, run: str = "", **changes: Any) -> Message:
        """Create a ready task, bypassing the log."""
        self._number += 1
        path = self._scopes[run or self.root]
        given = {"task": True, "key": f"k{self._number}", "priority": 0, "state": READY, "deadline_ms": None, **changes}
        message = Message(
            id=f"msg_{self._number:020x}",
            space=self.driver.space,
            mailbox_id=self.box,
            path=path,
            number=self._number,
            ready_ms=0,
            inbox=self.mailbox.mode == "INBOX",
            payload=b"null",
            created_at_ms=self.driver.wall_ms,
            needs=needs,
            **given,
        )
        self._write(MESSAGES, message)
        return message

    def fill(self, count: int, **given: Any) -> None:
        for _ in range(count):
            self.put(**given)

    def cancel_task(self, task: Message) -> None:
        self.driver.do("tasks.cancel", task_id=task.task_id)

    def _write(self, table: Table[Any], record: Any) -> None:
        for machine in (self.driver.first,) if self._alone else (self.driver.first, self.driver.second):
            machine.store.rows(table).put(record)
            machine.store.changes.clear()

    def view(self) -> View:
        return self.driver.first.view(self.driver.space, self.driver.actor)

    def next_up(self, run: str = "", *, descendants: bool = True, admission: bool = True) -> Message | None:
        given = {"descendants": descendants, "admission": admission}
        return dispatch.next_message(self.view(), self.mailbox, run or self.root, ("bob", "s1"), **given)

    def offer(self, *, descendants: bool = True, admission: bool = True) -> Offer:
        given = {"descendants": descendants, "admission": admission}
        return dispatch.offer(self.view(), self.mailbox, self.root, ("bob", "s1"), **given)

    def admit(self) -> TaskAdmitted | None:
        machine = self.driver.first
        clocks = machine.index + 1, machine.lease_now_ms, machine.wall_now_ms
        context = Context(machine.store, self.driver.space, self.driver.actor, *clocks, position=0, entropy=bytes(16))
        context.organization = context.rows(ORGANIZATIONS)[DEFAULT]
        given = {"scope_id": self.root, "mailbox_id": self.box, "holder": "bob", "holder_session": "s1"}
        answer = admission.admit(context, AdmitTask(include_descendants=True, **given))
        machine.store.commit()
        return answer


@pytest.fixture
def yard() -> Yard:
    return Yard()


class Looks:
    """The number of records read and index steps taken."""

    def __init__(self) -> None:
        self.count = 0

    def counted(self, found: Iterator[Any]) -> Iterator[Any]:
        for one in found:
            self.count += 1
            yield one


@contextmanager
def looks(yard: Yard, monkeypatch: pytest.MonkeyPatch) -> Iterator[Looks]:
    """Count the reads inside the block."""
    seen = Looks()

    def one(plain: Callable[..., Any]) -> Callable[..., Any]:
        def looked_up(*given: Any, **named: Any) -> Any:
            seen.count += 1
            return plain(*given, **named)

        return looked_up

    def many(plain: Callable[..., Iterator[Any]]) -> Callable[..., Iterator[Any]]:
        return lambda *given, **named: seen.counted(plain(*given, **named))

    with monkeypatch.context() as patch:
        for name in ("__getitem__", "find", "first", "count", "total"):
            patch.setattr(Rows, name, one(getattr(Rows, name)))
        patch.setattr(Rows, "ordered", many(Rows.ordered))
        patch.setattr(DispatchIndex, "buckets", many(DispatchIndex.buckets))
        patch.setattr(DispatchIndex, "heads", many(DispatchIndex.heads))
        for rows in yard.driver.first.store._rows.values():
            patch.setattr(rows, "get", one(rows.get))
        yield seen


# ---------------------------------------------------------------------- no scan


def looked_at(yard: Yard, monkeypatch: pytest.MonkeyPatch, what: Callable[[], object]) -> int:
    with looks(yard, monkeypatch) as seen:
        what()
    return seen.count


@pytest.mark.slow
@pytest.mark.parametrize("spread", ["one run", "many runs"])
def test_dispatch_cost_is_independent_of_blocked_tasks(spread: str, monkeypatch: pytest.MonkeyPatch) -> None:
    few, many = Yard(alone=True), Yard(alone=True)
    gates = [many.gate() for _ in range(2_000)] if spread == "many runs" else [many.root]
    few.put(few.blocked, run=few.gate() if spread == "many runs" else "")
    for number in range(MANY):
        many.put(many.blocked, run=gates[number % len(gates)])
    for yard in (few, many):
        assert yard.admit() is None
        assert yard.offer().count == 0
    for what in (Yard.admit, Yard.offer, Yard.next_up):
        costs = [looked_at(yard, monkeypatch, lambda yard=yard, what=what: what(yard)) for yard in (few, many)]
        assert costs[0] == costs[1], (what.__name__, costs)
        assert costs[0] > 0

    # A task after all of them can start, and finding it takes the same number of reads.
    wanted = [yard.put(NO_REQUIREMENTS) for yard in (few, many)]
    costs = [looked_at(yard, monkeypatch, yard.offer) for yard in (few, many)]
    assert costs[0] == costs[1]
    assert [yard.offer().count for yard in (few, many)] == [1, 1]
    admitted: list[TaskAdmitted | None] = []
    costs = [looked_at(yard, monkeypatch, lambda yard=yard: admitted.append(yard.admit())) for yard in (few, many)]
    assert costs[0] == costs[1], costs
    assert [one and one.message_id for one in admitted] == [one.id for one in wanted]


def test_inbox_dispatch_cost_is_independent_of_blocked_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    few, many = Yard("INBOX", alone=True), Yard("INBOX", alone=True)
    few.put(few.blocked)
    for gate in [many.gate() for _ in range(2_000)]:
        many.put(many.blocked, run=gate)
    costs = [looked_at(yard, monkeypatch, yard.offer) for yard in (few, many)]
    assert costs[0] == costs[1]


# ---------------------------------------------------------------------- ended but not yet swept


def test_tasks_of_an_ended_run_are_skipped_at_constant_cost(yard: Yard, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each run has its own lane, so skipping an ended run costs one read however many tasks it has."""
    gate = yard.gate()
    yard.fill(2_000, needs=NO_REQUIREMENTS, run=gate, priority=1)
    behind = yard.put(NO_REQUIREMENTS)
    yard.cancel(gate)
    assert yard.next_up() == behind
    assert yard.next_up(admission=False) == behind
    assert yard.offer().count > 0
    assert looked_at(yard, monkeypatch, yard.next_up) < 30


def test_skipping_ended_runs_preserves_priority_order(yard: Yard) -> None:
    """The heads of both buckets have ended, and the next tasks are in the opposite order."""
    yard.put(NO_REQUIREMENTS, run=yard.gate(state="CANCELLED"), priority=9)
    after = yard.put(NO_REQUIREMENTS, priority=3)
    yard.put(None, run=yard.gate(state="CANCELLED"), priority=8)
    before = yard.put(None, priority=5)
    yard.put(yard.free, run=yard.gate(state="CANCELLED"), priority=7)
    yard.put(yard.free, priority=1)
    assert yard.next_up() == before
    yard.cancel_task(before)
    assert yard.next_up() == after


@pytest.mark.slow
def test_one_scan_skips_a_bounded_number_of_ended_runs(yard: Yard, monkeypatch: pytest.MonkeyPatch) -> None:
    for _ in range(SKIPPED_MAX):
        yard.put(NO_REQUIREMENTS, run=yard.gate(state="CANCELLED"))
    behind = yard.put(NO_REQUIREMENTS)
    assert yard.next_up() == behind
    last = yard.put(NO_REQUIREMENTS, run=yard.gate(state="CANCELLED"), priority=1)
    assert yard.next_up() is None
    offer = yard.offer()
    assert offer.count == 0
    touched = {(MESSAGES.name, beside) for beside in queue_records.dispatch_topics(last)}
    assert touched.intersection(offer.topics), "the sweep will touch it"
    # The limit applies to the whole scan, plus one read per bucket.
    for number in range(3, 50):
        for _ in range(SKIPPED_MAX // 8):
            yard.put(ResourceRequirements(quotas=(("alw_x", number),)), run=yard.gate(state="CANCELLED"))
    monkeypatch.setattr(dispatch, "bucket_shortage", lambda *_: None)
    with looks(yard, monkeypatch) as seen:
        assert yard.next_up() is None
    assert seen.count < 10 * SKIPPED_MAX


def test_expired_task_blocks_its_bucket_until_the_sweep(yard: Yard) -> None:
    yard.put(NO_REQUIREMENTS, deadline_ms=yard.driver.wall_ms)
    yard.put(NO_REQUIREMENTS)
    assert yard.next_up() is None
    assert yard.offer().count == 0
    yard.driver.apply()
    assert yard.next_up() is not None
    assert yard.offer().count == 1


# ---------------------------------------------------------------------- offers


def test_offer_counts_only_tasks_that_resources_allow(yard: Yard) -> None:
    yard.fill(5)
    assert yard.offer().count == 5
    yard.driver.do("permits.resize", permit_id=yard.pool, units=5)
    yard.fill(9, needs=yard.blocked)
    assert yard.offer().count == 5 + 3
    assert yard.offer(admission=False).count == 14


def test_offer_count_is_capped(yard: Yard) -> None:
    yard.fill(OFFERED_MAX + 5)
    assert yard.offer().count == OFFERED_MAX


def test_inbox_offers_one_task_per_run() -> None:
    yard = Yard("INBOX")
    gates = [yard.gate(), yard.gate()]
    for gate in [*gates, *gates]:
        yard.put(run=gate)
    assert yard.offer().count == 2
    assert yard.offer(descendants=False).count == 0


def test_plain_message_is_not_offered_for_admission(yard: Yard) -> None:
    yard.put(task=False, key="")
    assert (yard.offer().count, yard.offer(admission=False).count) == (0, 1)
    assert yard.next_up() is None


# ---------------------------------------------------------------------- bounds


@pytest.mark.parametrize("given", [{}, {"delay_seconds": 60}])
def test_distinct_requirements_per_run_tree_are_limited(
    yard: Yard, monkeypatch: pytest.MonkeyPatch, given: dict[str, Any]
) -> None:
    """Delayed tasks count too, because the limit is not checked when they become ready."""
    driver, most = yard.driver, 10
    monkeypatch.setattr(dispatch, "BUCKETS_MAX", most)
    driver.do("budgets.create", name="money", currency="USD", scale=2, limit_minor="100000")

    def submit(minor: int, run: str) -> Any:
        wanted = {"budgets": [{"name": "money", "reserveMinor": str(minor)}]}
        key = f"k{minor}"
        return driver.operation(
            "tasks.submit", scope_id=run, mailbox_id=yard.box, task_key=key, requirements=wanted, **given
        )

    below = yard.new_run(parent_id=yard.root)
    results = driver.apply([submit(minor, yard.root) for minor in range(most)])
    assert {result.status for result in results} == {201}
    refused, same, other = driver.apply([submit(most, below), submit(3, below), submit(most, yard.new_run())])
    assert refused.code == "RESOURCE_EXHAUSTED"
    assert f"the limit of {most} distinct requirements" in refused.message
    assert (same.status, other.status) == (201, 201)
    # A task that ends frees capacity.
    (task,) = driver.ask("tasks.list", scope_id=yard.root, limit=1)["tasks"]
    driver.do("tasks.cancel", task_id=task["id"])
    (result,) = driver.apply([submit(most, below)])
    assert result.status == 201


def test_dispatch_order_is_by_priority_then_ready_time(yard: Yard) -> None:
    late, urgent, first = yard.put(), yard.put(yard.blocked, priority=9), yard.put(NO_REQUIREMENTS, priority=5)
    assert yard.next_up() == first
    assert yard.next_up(admission=False) == urgent
    yard.cancel_task(first)
    assert yard.next_up() == late
    rows = yard.driver.first.store.rows(MESSAGES)
    assert rows.dispatch_index(DISPATCH).count(queue_records.subtree_place(yard.box, yard.root), (None, "", "")) == 1
