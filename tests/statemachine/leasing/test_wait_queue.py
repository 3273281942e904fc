"""Wait queues: FIFO order, reservations, timeouts and advancing to the next waiter."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.leasing import wait_queue, waiter_outcomes, waiter_probes
from runstate_statemachine.leasing.wait_queue import PASSED_MAX, QUEUE, SIGNALED, WAITERS, WAITING, Waiter
from runstate_statemachine.leasing.waiter_outcomes import CANCELLED, EXPIRED, OUTCOMES
from runstate_statemachine.store.tables import DUE_KINDS
from tests.statemachine.support.driver import WALL_START_MS, Driver

KIND = "counters"
FIRST, SECOND = "line/1", "line/2"


class Counter:
    """A resource that the test grants manually. Counts how often its wait queues advance."""

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self.store = driver.first.store
        self.scope_id, self.other_scope_id = (driver.do("scopes.create")["id"] for _ in range(2))
        self.moved: list[str] = []
        self.number = 0

    def context(self, lease_now_ms: int = 0, space: str | None = None) -> Context:
        self.number += 1
        space = self.driver.space if space is None else space
        index = self.driver.first.index + self.number
        return Context(
            self.store, space, self.driver.actor, index, lease_now_ms, WALL_START_MS, position=0, entropy=bytes(16)
        )

    def join(self, holder: str, line: str = FIRST, wait_ms: int = 1_000, units: int = 1, now_ms: int = 0) -> Waiter:
        context = self.context(now_ms)
        scope_id = self.scope_id
        return wait_queue.join(
            context, KIND, line, scope_id=scope_id, holder=holder, session="s1", wait_ms=wait_ms, units=units
        )

    def order(self, line: str = FIRST) -> list[str]:
        return [waiter.holder for waiter in self.store.rows(WAITERS).ordered(QUEUE, (KIND, line))]

    def sweep(self, now_ms: int) -> None:
        """Process due items, as the state machine does."""
        due = self.store.due["lease"]
        while (item := due.first()) is not None and item[0] <= now_ms:
            table, kind = DUE_KINDS[item[1]]
            kind.run(self.context(now_ms), self.store.rows(table)[item[2]])


@pytest.fixture
def counter(driver: Driver) -> Iterator[Counter]:
    counter = Counter(driver)
    wait_queue.declare(
        KIND,
        lambda context, line: counter.moved.append(line),
        describe=lambda _, line: {"line": line},
        check=waiter_probes.check,
    )
    yield counter
    counter.store.undo(0, 0)
    del wait_queue.KINDS[KIND]


def test_serves_waiters_in_fifo_order(counter: Counter) -> None:
    for holder in ("ann", "bob", "cem"):
        counter.join(holder)
    counter.join("dan", SECOND)
    assert counter.order() == ["ann", "bob", "cem"]
    for holder in ("ann", "bob", "cem"):
        waiter = wait_queue.select_next(counter.context(), KIND, FIRST)
        assert waiter is not None
        assert waiter.holder == holder
        wait_queue.serve(counter.context(), waiter)
    assert wait_queue.select_next(counter.context(), KIND, FIRST) is None
    assert counter.order(SECOND) == ["dan"]
    assert counter.moved == []


def test_join_records_units_and_deadline(counter: Counter) -> None:
    waiter = counter.join("ann", units=7, wait_ms=500, now_ms=40)
    assert waiter.id.startswith("wtr_")
    assert (waiter.units, waiter.state, waiter.due_ms, waiter.since_ms) == (7, WAITING, 540, WALL_START_MS)
    assert wait_queue.find(counter.context(539), waiter.id) == waiter
    assert wait_queue.topic(waiter.id) == ("waiters", waiter.id)


def test_positions_and_lengths(counter: Counter) -> None:
    waiters = [counter.join(holder) for holder in ("ann", "bob", "cem")]
    other = counter.join("dan", SECOND)
    context = counter.context()
    assert [wait_queue.position(context, waiter) for waiter in waiters] == [1, 2, 3]
    assert (wait_queue.position(context, other), wait_queue.length(context, KIND, FIRST)) == (1, 3)
    wait_queue.leave(context, waiters[1])
    assert [wait_queue.position(context, waiter) for waiter in (waiters[0], waiters[2])] == [1, 2]
    assert wait_queue.length(context, KIND, "nobody's") == 0


def test_timed_out_waiter_is_skipped_before_the_sweep(counter: Counter) -> None:
    ann, bob = counter.join("ann", wait_ms=100), counter.join("bob", wait_ms=200)
    assert wait_queue.head(counter.context(99), KIND, FIRST) == ann
    assert wait_queue.head(counter.context(100), KIND, FIRST) == bob
    assert wait_queue.find(counter.context(100), ann.id) is None
    assert wait_queue.head(counter.context(200), KIND, FIRST) is None
    assert counter.order() == ["ann", "bob"]  # reading changes nothing
    assert wait_queue.select_next(counter.context(100), KIND, FIRST) == bob
    assert counter.order() == ["bob"]


def test_queue_advances_only_when_its_head_leaves(counter: Counter) -> None:
    ann, bob, cem = [counter.join(holder) for holder in ("ann", "bob", "cem")]
    wait_queue.leave(counter.context(), bob)
    assert counter.moved == []
    wait_queue.leave(counter.context(), ann)
    assert counter.moved == [FIRST]
    wait_queue.give_up(counter.context(), cem)
    assert counter.moved == [FIRST]
    assert counter.order() == []


def test_sweep_removes_timed_out_waiters_and_advances_the_queue(counter: Counter) -> None:
    counter.join("ann", wait_ms=100)
    counter.join("bob", wait_ms=300)
    counter.join("cem", wait_ms=200)
    counter.sweep(99)
    assert counter.order() == ["ann", "bob", "cem"]
    counter.sweep(200)
    assert (counter.order(), counter.moved) == (["bob"], [FIRST])
    counter.sweep(300)
    assert (counter.order(), counter.moved) == ([], [FIRST, FIRST])


def test_reservation_passes_to_the_next_waiter_if_not_taken(counter: Counter) -> None:
    ann, bob = counter.join("ann", wait_ms=1_000), counter.join("bob", wait_ms=9_000)
    signalled = wait_queue.signal(counter.context(900), ann, 5_000)
    assert (signalled.state, signalled.due_ms) == (SIGNALED, 5_900)  # its wait timeout no longer applies
    assert wait_queue.select_next(counter.context(5_899), KIND, FIRST) == signalled
    counter.sweep(3_400)
    waiter_probes.confirm(counter.context(3_400), bob.id)
    counter.moved.clear()
    counter.sweep(5_899)
    assert counter.moved == []
    counter.sweep(5_900)
    assert (counter.order(), counter.moved) == (["bob"], [FIRST])
    assert wait_queue.select_next(counter.context(5_900), KIND, FIRST) == bob


def test_waiters_of_an_ended_run_are_skipped_before_cleanup(counter: Counter) -> None:
    ann = counter.join("ann")
    counter.scope_id = counter.other_scope_id
    bob = counter.join("bob")
    scope = counter.store.rows(wait_queue.runs.RUNS)[ann.scope_id]
    wait_queue.runs.end(counter.context(), scope, "CANCELLED")
    assert wait_queue.head(counter.context(), KIND, FIRST) == bob
    assert wait_queue.find(counter.context(), ann.id) is None
    assert counter.order() == ["ann", "bob"]
    assert cleanup_hooks.end_run(counter.context(), ann.scope_id, 10) == 1
    assert (counter.order(), counter.moved) == (["bob"], [FIRST])
    assert cleanup_hooks.end_run(counter.context(), ann.scope_id, 10) == 0


def test_ended_run_removes_its_waiters_in_bounded_steps(counter: Counter) -> None:
    for number in range(5):
        counter.join(f"w{number}", f"line/{number}")
    taken = [cleanup_hooks.end_run(counter.context(), counter.scope_id, 2) for _ in range(4)]
    assert taken == [2, 2, 1, 0]
    assert len(counter.store.rows(WAITERS)) == 0


def test_ended_run_advances_only_queues_that_it_headed(counter: Counter) -> None:
    counter.join("here")
    ended, counter.scope_id = counter.scope_id, counter.other_scope_id
    counter.join("gone")
    assert cleanup_hooks.end_run(counter.context(), counter.scope_id, 9) == 1
    assert (counter.order(), counter.moved) == (["here"], [])
    assert cleanup_hooks.end_run(counter.context(), ended, 9) == 1
    assert counter.moved == [FIRST]


def test_queue_advances_once_per_cleanup_step(counter: Counter) -> None:
    for number in range(4):
        counter.join(f"w{number}")
    counter.join("other", SECOND)
    assert cleanup_hooks.end_run(counter.context(), counter.scope_id, 3) == 3
    assert counter.moved == [FIRST]
    assert cleanup_hooks.end_run(counter.context(), counter.scope_id, 3) == 2
    assert counter.moved == [FIRST, FIRST, SECOND]


def test_purge_before_cleanup_also_advances_queues(counter: Counter) -> None:
    """After a long outage, wall time may purge a run before the cleanup of its end has run."""
    counter.join("gone")
    gone, counter.scope_id = counter.scope_id, counter.other_scope_id
    counter.join("next")
    assert cleanup_hooks.purge_run(counter.context(), gone, 10) == 1
    assert (counter.order(), counter.moved) == (["next"], [FIRST])


def test_cleanup_defers_queues_after_too_many_changes(counter: Counter, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wait_queue, "CHANGES_MAX", 3)
    for number in range(6):
        counter.join(f"w{number}", f"line/{number % 3}")
    assert cleanup_hooks.end_run(counter.context(), counter.scope_id, 100) == 100, "it is not done"
    assert counter.moved == ["line/0", "line/1"]
    assert cleanup_hooks.end_run(counter.context(), counter.scope_id, 100) == 2
    assert counter.moved == ["line/0", "line/1", "line/2"]


def test_a_waiter_of_another_space_is_not_found(counter: Counter) -> None:
    waiter = counter.join("ann")
    assert wait_queue.find(counter.context(space="spc_other"), waiter.id) is None


def test_many_timed_out_waiters_block_only_until_the_sweep(counter: Counter) -> None:
    for number in range(PASSED_MAX + 10):
        counter.join(f"gone{number}", wait_ms=10)
    last = counter.join("here", wait_ms=99_999)
    # A reader skips a bounded number of waiters and treats the next as active, so the last is not overtaken.
    head = wait_queue.head(counter.context(10), KIND, FIRST)
    assert head is not None
    assert head.holder == f"gone{PASSED_MAX}"
    assert wait_queue.select_next(counter.context(10), KIND, FIRST) is None
    assert counter.moved == []
    counter.sweep(10)
    assert counter.moved[-1:] == [FIRST]
    assert wait_queue.select_next(counter.context(10), KIND, FIRST) == last


def test_unserved_waiter_deletes_its_idempotency_record(counter: Counter) -> None:
    context = counter.context()
    context.keyed = ("key", b"fingerprint")
    left, served = (
        wait_queue.join(context, KIND, FIRST, scope_id=counter.scope_id, holder=holder, session="s1", wait_ms=100)
        for holder in ("ann", "bob")
    )
    for waiter, kept in ((served, True), (left, False)):
        idempotency.keep(context, "key", b"fingerprint", 202, b"{}")
        (wait_queue.serve if kept else wait_queue.leave)(context, waiter)
        assert (idempotency.recall(context, "key", b"fingerprint") is not None) is kept


# ---------------------------------------------------------------------- wait queues that keep outcomes


@pytest.fixture
def kept(counter: Counter) -> Counter:
    del wait_queue.KINDS[KIND]
    wait_queue.declare(
        KIND,
        lambda context, line: counter.moved.append(line),
        describe=lambda _, line: {"line": line},
        kept=True,
        check=waiter_probes.check,
    )
    return counter


def _end(counter: Counter, waiter: Waiter, now_ms: int = 0) -> tuple[str, str] | None:
    ended = wait_queue.ended(counter.context(now_ms), waiter.id)
    return None if ended is None else (ended.state, ended.result)


def test_records_waiter_outcomes(kept: Counter) -> None:
    served, cancelled, given_up, waiting = [kept.join(name, units=3) for name in ("ann", "bob", "cem", "dan")]
    wait_queue.serve(kept.context(), served, "GRANTED", "con_1")
    wait_queue.leave(kept.context(), cancelled, CANCELLED)
    wait_queue.give_up(kept.context(), given_up)
    ends = [_end(kept, waiter) for waiter in (served, cancelled, given_up, waiting)]
    assert ends == [("GRANTED", "con_1"), (CANCELLED, ""), (CANCELLED, ""), None]
    assert kept.order() == ["dan"]
    ended = wait_queue.ended(kept.context(), served.id)
    assert ended is not None
    assert (ended.kind, ended.line, ended.scope_id) == (KIND, FIRST, kept.scope_id)
    assert (ended.holder, ended.units, ended.since_ms) == ("ann", 3, WALL_START_MS)


def test_outcome_is_the_same_before_and_after_the_sweep(kept: Counter) -> None:
    ann, bob = kept.join("ann", wait_ms=100), kept.join("bob", wait_ms=500)
    assert [_end(kept, ann, now_ms) for now_ms in (99, 100)] == [None, (EXPIRED, "")]
    assert len(kept.store.rows(OUTCOMES)) == 0  # reading changes nothing
    kept.sweep(100)
    wait_queue.runs.end(kept.context(), kept.store.rows(wait_queue.runs.RUNS)[bob.scope_id], "CANCELLED")
    assert _end(kept, bob) == (CANCELLED, "")
    assert len(kept.store.rows(OUTCOMES)) == 1
    cleanup_hooks.end_run(kept.context(100), kept.scope_id, 10)
    assert [_end(kept, waiter, 100) for waiter in (ann, bob)] == [(EXPIRED, ""), (CANCELLED, "")]
    assert len(kept.store.rows(OUTCOMES)) == 2


def test_cancelled_outcome_survives_a_later_timeout(kept: Counter) -> None:
    """The wait may also have timed out by the time the cleanup of a large run reaches it."""
    ann = kept.join("ann", wait_ms=100)
    wait_queue.runs.end(kept.context(), kept.store.rows(wait_queue.runs.RUNS)[ann.scope_id], "CANCELLED")
    assert [_end(kept, ann, now_ms) for now_ms in (99, 100)] == [(CANCELLED, "")] * 2
    wait_queue.leave(kept.context(100), ann)
    assert _end(kept, ann, 100) == (CANCELLED, "")


def test_records_an_outcome_for_a_request_served_without_waiting(kept: Counter) -> None:
    waiting = kept.join("ann")
    ended = wait_queue.pass_through(
        kept.context(),
        KIND,
        SECOND,
        scope_id=kept.scope_id,
        holder="bob",
        units=2,
        state="GRANTED",
        result="con_2",
    )
    assert wait_queue.ended(kept.context(), ended.id) == ended
    assert (ended.state, ended.result, ended.units) == ("GRANTED", "con_2", 2)
    assert ended.id > waiting.id
    assert kept.order(SECOND) == []


def test_outcomes_are_not_recorded_by_default(counter: Counter) -> None:
    ann, bob = counter.join("ann", wait_ms=100), counter.join("bob", wait_ms=100)
    assert wait_queue.ended(counter.context(100), ann.id) is None
    wait_queue.serve(counter.context(), ann)
    counter.sweep(100)
    assert [wait_queue.ended(counter.context(), waiter.id) for waiter in (ann, bob)] == [None, None]
    assert len(counter.store.rows(OUTCOMES)) == 0


def test_outcome_is_purged_after_retention_or_with_its_run(kept: Counter) -> None:
    ann = kept.join("ann")
    kept.scope_id = kept.other_scope_id
    bob = kept.join("bob")
    for waiter in (ann, bob):
        wait_queue.leave(kept.context(50), waiter, CANCELLED)
    assert kept.store.rows(OUTCOMES)[ann.id].forget_at_ms == 50 + waiter_outcomes.RETENTION_MS
    assert kept.store.due["lease"].first() == (50 + waiter_outcomes.RETENTION_MS, "endings.forget", ann.id)
    assert cleanup_hooks.purge_run(kept.context(50), ann.scope_id, 10) == 1
    assert _end(kept, ann) is None
    assert _end(kept, bob) == (CANCELLED, "")


def test_oldest_outcomes_are_evicted_over_the_limit(kept: Counter, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiter_outcomes, "OUTCOMES_MAX", 3)
    waiters = [kept.join(f"w{number}") for number in range(5)]
    for now_ms, waiter in enumerate(waiters):
        wait_queue.serve(kept.context(now_ms), waiter, "GRANTED", "con_1")
    assert [_end(kept, waiter) is not None for waiter in waiters] == [False, False, True, True, True]


def test_outcome_of_another_space_is_not_found(kept: Counter) -> None:
    ann, bob = kept.join("ann", wait_ms=100), kept.join("bob")
    wait_queue.leave(kept.context(), bob, CANCELLED)
    for waiter in (ann, bob):
        assert wait_queue.ended(kept.context(100, space="spc_other"), waiter.id) is None


def test_unserved_waiter_with_an_outcome_keeps_its_idempotency_record(kept: Counter) -> None:
    context = kept.context()
    context.keyed = ("key", b"fingerprint")
    waiter = wait_queue.join(context, KIND, FIRST, scope_id=kept.scope_id, holder="ann", session="", wait_ms=100)
    idempotency.keep(context, "key", b"fingerprint", 202, b"{}")
    wait_queue.leave(context, waiter)
    assert idempotency.recall(context, "key", b"fingerprint") is not None


# ---------------------------------------------------------------------- several signaled waiters


def test_selects_the_first_unsignaled_waiter(kept: Counter) -> None:
    ann, bob, cem = (kept.join(name, units=units) for name, units in (("ann", 2), ("bob", 3), ("cem", 1)))
    wait_queue.signal(kept.context(), ann, 100)
    assert wait_queue.select_next(kept.context(), KIND, FIRST, unsignalled=True) == bob
    bob = wait_queue.signal(kept.context(), bob, 100)
    assert wait_queue.select_next(kept.context(), KIND, FIRST, unsignalled=True) == cem
    assert wait_queue.reserved_units(kept.context(), KIND, FIRST) == 5
    wait_queue.leave(kept.context(), bob)  # not the head, but its reservation is freed
    assert kept.moved == [FIRST]
    assert wait_queue.reserved_units(kept.context(), KIND, FIRST) == 2
    wait_queue.leave(kept.context(), cem)  # the first unsignaled waiter; the next may need less
    assert kept.moved == [FIRST, FIRST]


def test_oversized_waiters_are_cancelled_in_bounded_steps(kept: Counter) -> None:
    waiters = [kept.join(f"w{number}", units=units) for number, units in enumerate((3, 9, 2, 5, 4))]
    signalled = wait_queue.signal(kept.context(), waiters[1], 100)
    assert wait_queue.requested_units(kept.context(), KIND, FIRST) == 14
    steps = [wait_queue.give_up_above(kept.context(), KIND, FIRST, 2, budget=2) for _ in range(2)]
    assert steps == [2, 1]
    assert kept.order() == [signalled.holder, "w2"]  # the reservation is kept
    assert [_end(kept, waiter) for waiter in waiters[::4]] == [(CANCELLED, ""), (CANCELLED, "")]
    assert wait_queue.requested_units(kept.context(), KIND, FIRST) == 2
    assert kept.moved == []


def test_withdrawal_returns_the_last_signaled_waiter_to_waiting(kept: Counter) -> None:
    ann, bob = kept.join("ann", wait_ms=500), kept.join("bob", wait_ms=500)
    for waiter in (ann, bob):
        wait_queue.signal(kept.context(), waiter, 9_000)
    waits = wait_queue.withdraw(kept.context(), KIND, FIRST)
    assert waits is not None
    assert (waits.state, waits.due_ms, waits.place) == (
        WAITING,
        500,
        bob.place,
    )  # restored with its original timeout
    assert wait_queue.select_next(kept.context(), KIND, FIRST, unsignalled=True) == waits
    assert wait_queue.reserved_units(kept.context(), KIND, FIRST) == ann.units
    assert wait_queue.withdraw(kept.context(9_000), KIND, FIRST) is None  # it had timed out
    assert _end(kept, ann) == (EXPIRED, "")
    assert wait_queue.reserved_units(kept.context(), KIND, FIRST) == 0


def test_blocking_acquire_records_no_outcome(kept: Counter) -> None:
    context = kept.context()
    context.keyed = ("key", b"fingerprint")
    served, left = (
        wait_queue.join(
            context, KIND, FIRST, scope_id=kept.scope_id, holder=name, session="", wait_ms=9, lease_seconds=30
        )
        for name in ("ann", "bob")
    )
    idempotency.keep(context, "key", b"fingerprint", 202, b"{}")
    wait_queue.serve(context, served)
    assert idempotency.recall(context, "key", b"fingerprint") is not None
    wait_queue.leave(context, left)
    assert idempotency.recall(context, "key", b"fingerprint") is None
    assert [_end(kept, waiter) for waiter in (served, left)] == [None, None]
