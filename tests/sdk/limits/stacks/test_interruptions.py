"""A merged call leaves nothing behind if it is cancelled, or if a response is lost."""

import asyncio
import itertools

import pytest

import runstate
from runstate._core.runtime.loop import private_loop
from runstate._core.session.session import Space
from runstate.limits.calls import stacks
from tests.sdk.limits.stacks.support import FOUR, HOLD_LEASE_SECONDS, KEY_LEASE_SECONDS, world

pytestmark = pytest.mark.slow

WITH_HOLDS = ("budget-hold", "once", "limit-cost", "slots")


def assert_released(w, topic):
    """Check that nothing is held or reserved, and that the key has used no attempt."""
    state = w.state()
    assert (state["held"], state["reserved"]) == (0, "0.00")
    w.seen.clear()
    assert w.call(topic) == {"pages": 7}
    assert [each[1] for each in w.seen if each[0] == topic] in ([], [1])
    return state


def intercept(monkeypatch, path, replacement):
    """Send the next request for the path through `replacement`, which takes the coroutine of the real one."""
    request, pending = Space.request, [replacement]

    async def intercepting(space, method, target, *args, **options):
        real = request(space, method, target, *args, **options)
        if target != path or not pending:
            return await real
        try:
            return await pending.pop()(real)
        except asyncio.CancelledError:
            space.session.transport.keys.note_unanswered(options["idempotency_key"])  # as a cancelled attempt does
            raise

    monkeypatch.setattr(Space, "request", intercepting)


async def lose_response(real):
    await real
    error = runstate.UnavailableError("no response", status=503)
    error.outcome_unknown = True
    raise error


@pytest.mark.parametrize("order", [FOUR, WITH_HOLDS])
@pytest.mark.parametrize("moment", ["unsent", "applied", "undelivered"])
def test_cancellation_during_the_begin(order, moment, monkeypatch):
    async def main():
        loop, task = asyncio.get_running_loop(), asyncio.current_task()

        async def cancelling(real):
            reply = real.close() if moment == "unsent" else await real
            loop.call_soon_threadsafe(task.cancel)
            return reply if moment == "undelivered" else await asyncio.sleep(600)

        intercept(monkeypatch, "/calls/begin", cancelling)
        await w.function("acme")

    with world(order, "async") as w:
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(main())
        assert not w.seen
        assert assert_released(w, "acme")["spent"] == "0.0004"


def test_cancellation_during_the_end_stores_the_result(monkeypatch):
    async def main():
        loop, task = asyncio.get_running_loop(), asyncio.current_task()

        async def cancelling(real):
            loop.call_soon_threadsafe(task.cancel)
            return await real

        intercept(monkeypatch, "/calls/end", cancelling)
        await w.function("acme")

    monkeypatch.setattr(stacks, "LINGER_SECONDS", 600)
    with world(kind="async") as w:
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(main())
        assert assert_released(w, "acme")["spent"] == "0.0008"
        assert not w.seen


@pytest.mark.parametrize("order", [FOUR, WITH_HOLDS])
def test_an_unknown_outcome_of_the_begin_is_undone(order, monkeypatch):
    with world(order) as w:
        intercept(monkeypatch, "/calls/begin", lose_response)
        with pytest.raises(runstate.UnavailableError):
            w.call()
        assert assert_released(w, "acme")["spent"] == "0.0004"


def test_a_begin_that_never_arrived_takes_no_units(monkeypatch):
    async def lose_request(real):
        real.close()
        await lose_response(asyncio.sleep(0))

    with world() as w:
        before = w.state()
        intercept(monkeypatch, "/calls/begin", lose_request)
        with pytest.raises(runstate.UnavailableError):
            w.call()
        assert assert_released(w, "acme") == before


def test_an_unknown_outcome_of_the_end_charges_once(monkeypatch):
    monkeypatch.setattr(stacks, "LINGER_SECONDS", 600)
    with world() as w:
        intercept(monkeypatch, "/calls/end", lose_response)
        assert w.call() == {"pages": 7}
        assert assert_released(w, "acme")["spent"] == "0.0008"


@pytest.mark.parametrize("path", ["/calls/begin", "/calls/end"])
def test_a_rejected_request_is_replaced_by_single_ones(path, monkeypatch):
    async def reject(real):
        real.close()
        raise runstate.InternalError("nothing was changed")

    with world() as w:
        intercept(monkeypatch, path, reject)
        assert w.call() == {"pages": 7}
        assert assert_released(w, "acme") == {"taken": 2, "held": 0, "spent": "0.0008", "reserved": "0.00"}


def delay_response(w, seconds):
    async def delay(real):
        reply = await real
        await private_loop().loop.run_in_executor(None, w.server.advance, seconds)
        return type(reply)(reply.status, reply.body, reply.sent_at - seconds)

    return delay


@pytest.mark.parametrize(("order", "seconds"), [(FOUR, KEY_LEASE_SECONDS + 5), (WITH_HOLDS, HOLD_LEASE_SECONDS + 5)])
def test_a_lease_that_expired_in_transit_is_acquired_again_near_the_cap(order, seconds, monkeypatch):
    async def refund_slowly(real):
        await asyncio.sleep(0.3)
        return await real

    with world(order) as w:
        w.rival.budget("x", lambda: None, reserve=9.50)()  # leaves room for one reservation
        intercept(monkeypatch, "/calls/begin", delay_response(w, seconds))
        intercept(monkeypatch, "/calls/end", refund_slowly)
        assert w.call() == {"pages": 7}
        assert assert_released(w, "acme")["spent"] == "9.5008"


def test_cancellation_during_the_refund_after_an_expiry_releases_the_outer_steps(monkeypatch):
    async def main():
        loop, task = asyncio.get_running_loop(), asyncio.current_task()

        async def cancelling(real):
            loop.call_soon_threadsafe(task.cancel)
            await asyncio.sleep(0.3)
            return await real

        intercept(monkeypatch, "/calls/begin", delay_response(w, KEY_LEASE_SECONDS + 5))
        intercept(monkeypatch, "/calls/end", cancelling)
        await w.function("acme")

    with world(WITH_HOLDS, "async") as w:
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(main())
        assert assert_released(w, "acme")["spent"] == "0.0004"


def test_ctrl_c_between_two_decorators_releases_the_inner_ones(monkeypatch):
    enter, entered = stacks.Stack.enter, itertools.count(1)

    def interrupted(stack):
        if next(entered) == 2:
            raise KeyboardInterrupt
        return enter(stack)

    with world() as w:
        monkeypatch.setattr(stacks.Stack, "enter", interrupted)
        with pytest.raises(KeyboardInterrupt):
            w.call()
        assert assert_released(w, "acme")["spent"] == "0.0004"


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_recursive_call_is_a_deadlock(kind, monkeypatch):
    monkeypatch.setattr("runstate._core.waits.deadlocks.CHECK_SECONDS", (0.02, 0.05))
    monkeypatch.setattr("runstate._core.waits.deadlocks.REPORT_SECONDS", (0.02, 0.05))
    with world(("limit", "slots", "budget"), kind) as w:
        w.body = w.function
        with pytest.raises(runstate.DeadlockError):
            w.call()
        assert w.state()["held"] == 0
