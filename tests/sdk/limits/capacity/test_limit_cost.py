"""`limit(cost=)` corrects its estimate, as in the table in ops/docs/reference/quotas.md."""

import asyncio
import pickle  # noqa: TID251
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import ConfigError, RunstateError, StoppedError, TaskFailedError, TimeoutError, report_cost, report_units
from tests.sdk.limits.capacity.support import money, taken
from tests.sdk.limits.capacity.support import rs as rs
from tests.sdk.support.workers import serving


@pytest.mark.parametrize(
    ("reports", "outcome", "cost", "charge"),
    [
        pytest.param([], 1, int, 1, id="returns less"),
        pytest.param([], 25, int, 25, id="returns more than the limit"),
        pytest.param([], 0, int, 0, id="returns nothing used"),
        pytest.param([1, 2], 1, int, 3, id="reports more than its cost"),
        pytest.param([1, 2], None, "reported", 3, id="reports"),
        pytest.param([], None, "reported", 4, id="reports nothing"),
        pytest.param([], "many", int, 4, id="cost raises"),
        pytest.param([], LookupError, int, 4, id="raises"),
        pytest.param([0], LookupError, int, 0, id="reports nothing used and raises"),
        pytest.param([2], LookupError, int, 2, id="reports and raises"),
        pytest.param([2], StoppedError, int, 4, id="interrupted"),
    ],
)
def test_charge_by_outcome(client, name, reports, outcome, cost, charge):
    @client.limit(name, max=10, per="day", units=4, cost=cost)
    def ask():
        for units in reports:
            report_units(units)
        if isinstance(outcome, type):
            raise outcome
        return outcome

    with suppress(LookupError, RunstateError):
        ask()
    assert client.scopes.create().quota(name).status()["consumed"] == charge


@pytest.mark.parametrize("wrong", [None, -1, 1.5, True])
def test_invalid_cost_raises_and_is_charged_the_estimate(rs, wrong):
    with pytest.raises(ConfigError, match="cost: must be a whole number, 0 or more"):
        rs.limit("x", lambda: wrong, units=4, cost=lambda result: result)()
    assert taken(rs) == 4


def test_refund_admits_a_waiter_and_debt_blocks_the_next_call(rs):
    ask, quota = rs.limit("x", lambda: 12, units=8, cost=int), rs.scopes.create().quota("x")
    with ThreadPoolExecutor() as pool:
        with rs.limit("x", units=8, cost="reported") as call:
            waiter = pool.submit(ask)
            eventually(lambda: quota.status()["waiting"], within_seconds=BEFORE_EXPIRY_SECONDS, what="it waits")
            pool.submit(call.report_units, 1).result()
        assert (waiter.result(BEFORE_EXPIRY_SECONDS), taken(rs)) == (12, 13)
    with pytest.raises(TimeoutError, match="limit 'x' has too few units left; retry"):
        rs.limit("x", lambda: 1, units=0, cost=int, timeout=0)()
    with pytest.raises(ConfigError, match="the block under limit 'x' has ended"):
        call.report_units(1)


def test_estimate_of_zero_is_free_and_one_above_the_current_limit_is_capped(rs):
    with rs.limit("x", units=0, cost="reported"):
        pass
    assert taken(rs) == 0
    rs.quotas.update("x", units_per_window=6)
    with rs.limit("x", units=64_000, cost="reported") as call:
        assert taken(rs) == 6
        call.report_units(2)
    assert taken(rs) == 2


def test_stream_is_charged_when_it_ends_or_its_estimate_if_closed_early(rs):
    @rs.limit("x", units=5, cost=sum)
    def tell():
        yield from [1, 2]

    stream = tell()
    assert (next(stream), taken(rs)) == (1, 5)
    assert (list(stream), taken(rs)) == ([2], 3)
    stream = tell()
    next(stream)
    stream.close()
    assert taken(rs) == 8


def test_async_stream_block_and_cancelled_call(rs):
    @rs.limit("x", units=5, cost="reported")
    async def tell():
        yield "a"
        report_units(1)

    @rs.limit("x", units=4, cost=int)
    async def ask():
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    async def main():
        assert [item async for item in tell()] == ["a"]
        async with rs.limit("x", units=5, cost="reported"):
            report_units(2)
        await ask()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
    assert taken(rs) == 1 + 2 + 4


@pytest.mark.slow
def test_stream_that_is_open_at_exit_is_settled(rs):
    program = "import pickle, sys, runstate; rs = pickle.load(sys.stdin.buffer); "
    program += f"from runstate._core.runtime import loop; loop.EXIT_SECONDS = {HANG_SECONDS}; "
    program += "stream = rs.limit('x', lambda: (yield runstate.report_units(7)), units=2, cost=len)(); next(stream)"
    done = subprocess.run(
        [sys.executable, "-c", program], input=pickle.dumps(rs), capture_output=True, check=True, timeout=HANG_SECONDS
    )
    assert (done.stderr, taken(rs)) == (b"", 7)


def test_call_that_never_starts_is_free(rs):
    ask = rs.limit("x", rs.once(lambda: 1, name="ask"), units=4, cost=int)
    assert (ask(), ask(), taken(rs)) == (1, 1, 1)
    with pytest.raises(RunstateError, match="budget"):
        rs.limit("x", rs.budget("x", lambda: 1, reserve=11), units=4, cost=int)()
    assert taken(rs) == 1


def test_reports_of_units_and_money_do_not_hide_each_other(rs):
    def ask():
        report_units(1)
        report_cost(0.25)

    limit, budget = rs.limit("x", units=4, cost="reported"), rs.budget("x", reserve=1)
    limit(budget(ask))()
    budget(lambda: limit(ask)())()
    limit(lambda: budget(ask)())()
    with budget, limit:
        ask()
    assert (taken(rs), money(rs)) == (4, ("1.00", "0.00"))


def test_queue_handler_settles_each_attempt(rs):
    @rs.queue("q", attempts=1, budget={"name": "x", "reserve": 1})
    @rs.limit("x", units=4, cost=int)
    def ask(units):
        report_cost(0.25)
        report_units(1)
        return 6 // units

    with serving(rs):
        assert ask.send(3).result(HANG_SECONDS) == 2
        with pytest.raises(TaskFailedError):
            ask.send(0).result(HANG_SECONDS)
    assert (taken(rs), money(rs)) == (3, ("0.50", "0.00"))


def test_misuse_names_the_remedy(rs):
    async def count(result):
        return 1

    for cost, remedy in [(300, "use units="), (count, "remove `async`")]:
        with pytest.raises(ConfigError, match=remedy):
            rs.limit("x", cost=cost)
    with pytest.raises(ConfigError, match='pass cost="reported"'), rs.limit("x", cost=len):
        pass
    with pytest.raises(ConfigError, match='pass cost="reported"'), rs.limit("x") as call:
        call.report_units(1)
    with pytest.raises(ConfigError, match="a `limit` that has `cost=`"):
        rs.limit("x", lambda: report_units(1))()
