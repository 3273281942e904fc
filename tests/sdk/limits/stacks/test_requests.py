"""The requests that stacked decorators send."""

import asyncio
import functools
import itertools

import pytest

import runstate
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate.limits.calls import stacks
from tests.sdk.limits.stacks.support import FOUR, record_writes, world
from tests.sdk.support.workers import serving

MERGED = ["calls/begin", "calls/end"]
SINGLE_BEGINS = ["once/acquire", "allowances/wait", "permits/acquire", "budgets/reserve"]


@pytest.fixture
def writes(monkeypatch):
    monkeypatch.setattr(stacks, "LINGER_SECONDS", 600)  # so that a slow machine does not split an end
    return record_writes(monkeypatch)


def sent(writes, call, *args):
    writes.clear()
    result = call(*args)
    if asyncio.iscoroutine(result):
        asyncio.run(result)
    return list(writes)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_every_order_and_subset_takes_at_most_two_writes(kind, writes):
    orders = [order for size in (1, 2, 3, 4) for order in itertools.permutations(FOUR, size)]
    with world(kind=kind) as w:
        for number, order in enumerate(orders):
            if number % 40 == 0:
                w.server.advance("24h")  # refills the quota
            requests = sent(writes, w.decorate(order), number)
            assert len(requests) == (1 if order == ("limit",) else 2), (order, requests)


def test_holds_and_failures_are_merged(writes):
    with world(("once", "limit-cost", "slots", "budget-hold")) as w:
        assert sent(writes, w.call) == MERGED
        w.body = lambda _: 1 / 0
        with pytest.raises(ZeroDivisionError):
            sent(writes, w.call, "other")
        assert writes == MERGED


def test_a_known_result_declares_nothing_and_calls_no_inner_callback(writes):
    def research(topic):
        raise AssertionError("the result is known")

    with world() as w:
        before = w.state()
        assert sent(writes, w.call, "first") == ["calls/begin"]
        for inner in (w.rs.slots("new", max=1), w.rs.slots("x", max=1, key=lambda topic: 1 / 0)):
            assert w.rs.once(inner(research), name="research")("first") == {"pages": 7}
        assert w.state() == before
        with pytest.raises(runstate.NotFoundError):
            w.scope.pool("new").status()


def test_a_callback_runs_after_outer_decorators_have_begun(writes):
    seen = []

    def reserve(topic):
        seen.append((runstate.context().key.partition(":")[0], w.state()["taken"]))
        return 0.40

    with world() as w:
        rs = w.rs
        inner = rs.budget("x", limit=10, reserve=reserve)(rs.slots("x", max=1)(lambda topic: 7))
        function = rs.once(rs.limit("x", max=50, per="day")(inner), name="other")
        assert sent(writes, function, "acme") == ["calls/begin", *MERGED]
        assert seen == [("other", 2)]


def test_an_inner_key_error_is_raised_after_outer_decorators_have_begun():
    with world(("limit", "once")) as w:
        with pytest.raises(runstate.ConfigError):
            w.call(object())
        assert w.state()["taken"] == 2


def test_a_foreign_decorator_separates_two_stacks(writes):
    def twice(function):
        @functools.wraps(function)
        def call(topic):
            return [function(topic), function(topic)]

        return call

    with world() as w:
        function = w.rs.once(twice(w.decorate(("slots", "budget"))), name="other")
        assert sent(writes, function, "acme") == ["once/acquire", *MERGED, *MERGED, "once/complete"]


def test_a_foreign_decorator_that_uses_a_verb_is_not_skipped():
    def audited(function):
        @functools.wraps(function)  # copies the attributes of `function` onto the wrapper of `slots`
        @w.rs.slots("x", max=1)
        def call(topic):
            return {"result": function(topic), "held": w.state()["held"]}

        return call

    with world(("limit", "budget")) as w:
        assert w.rs.once(audited(w.function), name="other")("acme") == {"result": {"pages": 7}, "held": 1}


def test_decorators_of_different_clients_are_not_merged(writes):
    with world() as w:
        function = w.rival.limit("x", max=50, per="day")(w.decorate(("slots",)))
        assert sent(writes, function, "acme") == ["allowances/wait", "permits/acquire", "grants/release"]


def test_an_outer_once_waits_until_the_inner_result_is_stored(writes):
    with world() as w:
        function = w.rs.once(w.function, name="outer")
        assert sent(writes, function, "acme") == ["once/acquire", *MERGED, "once/complete"]


def test_a_contended_first_decorator_rarely_tries_to_merge(writes):
    with world(("slots", "budget"), timeout=0.001) as w:
        with w.rival.slots("x"):
            writes.clear()
            for _ in range(20):
                with pytest.raises(runstate.TimeoutError):
                    w.call()
            assert writes.count("calls/begin") == 5  # calls 1, 3, 6, 11 and 20
        w.cost = lambda result: 0
        recovered = [sent(writes, w.call) == MERGED for _ in range(18)]
        assert recovered == [False] * 16 + [True] * 2


def test_a_contended_inner_decorator_wastes_no_write(writes):
    with world(timeout=0.001) as w, w.rival.slots("x"):
        with pytest.raises(runstate.TimeoutError):
            sent(writes, w.call)
        assert [each for each in writes if each != "permits/acquire"] == ["calls/begin", "once/release"]


def test_slots_are_released_while_an_outer_cost_is_computed():
    def cost(result):
        eventually(lambda: not w.state()["held"], within_seconds=BEFORE_EXPIRY_SECONDS, what="the slot is released")
        return 0.25

    with world(("budget", "slots")) as w:
        w.cost = cost
        w.call()
        assert w.state()["spent"] == "0.2504"


def test_a_job_handler_is_merged(writes):
    with world() as w:
        queue = w.rs.queue("research", w.function)
        writes.clear()
        with serving(w.rs):
            assert queue.send("acme").result() == {"pages": 7}
        assert [each for each in writes if each.split("/")[0] in ("calls", "once", "permits", "budgets")] == MERGED
