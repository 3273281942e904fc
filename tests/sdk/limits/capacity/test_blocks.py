"""`limit` and `budget` as `with` blocks, and `units=` and `reserve=` as functions."""

import asyncio
import pickle  # noqa: TID251
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import BudgetExceededError, ConfigError, ValidationError, context, report_cost
from tests.sdk.limits.capacity.support import held, money, taken
from tests.sdk.limits.capacity.support import rs as rs


def test_limit_block_takes_units(rs):
    limit = pickle.loads(pickle.dumps(rs.limit("x", units=2)))

    async def main():
        async with limit as entered:
            assert (context(), taken(rs)) == (entered, 4)

    with limit as entered:
        assert (entered.run.id, taken(rs)) == (rs.run_id(), 2)
    asyncio.run(main())


def test_budget_block_is_charged_by_outcome(rs):
    budget = rs.budget("x", reserve=1)
    with budget:
        assert money(rs) == ("0.00", "1.00")
    assert money(rs) == ("1.00", "0.00")
    with budget as call:
        report_cost(0.25)
        call.report_cost("0.05")
    assert money(rs) == ("1.30", "0.00")
    with pytest.raises(LookupError), budget:
        raise LookupError
    assert money(rs) == ("1.30", "0.00")
    with pytest.raises(KeyboardInterrupt), budget:
        raise KeyboardInterrupt
    assert money(rs) == ("2.30", "0.00")
    with pytest.raises(BudgetExceededError), rs.budget("x", reserve=8):
        pytest.fail("the block must not run")
    for report in (report_cost, call.report_cost):
        with pytest.raises(ConfigError, match="report_cost"):
            report(1)


def test_threads_and_tasks_share_one_budget_object(rs):
    budget, threads, tasks = rs.budget("x", reserve=1), threading.Barrier(3), asyncio.Barrier(3)

    def in_thread(cost):
        with budget:
            threads.wait(HANG_SECONDS)
            if cost:
                report_cost(cost)

    async def in_task(cost):
        async with budget:
            await tasks.wait()
            if cost:
                report_cost(cost)

    async def main():
        await asyncio.gather(*map(in_task, [0, 0.01, 0.02]))

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(in_thread, [0, 0.1, 0.2]))
    asyncio.run(main())
    assert money(rs) == ("2.33", "0.00")


def test_nested_blocks_charge_each_budget_once(rs):
    with rs.budget("team", reserve=1, limit=5), rs.budget("x", reserve=1) as outer, rs.budget("x", reserve=1):
        report_cost(0.2)
        outer.report_cost(0.01)
    assert (money(rs, "team")[0], money(rs)[0]) == ("0.20", "0.21")


def test_blocks_reject_functions(rs):
    for block in (rs.limit("x", units=len), rs.slots("x", units=len), rs.budget("x", reserve=len)):
        with pytest.raises(ConfigError, match="has no arguments"), block:
            pass
    with pytest.raises(ConfigError, match="report_cost"), rs.budget("x", reserve=1, cost=float):
        pass


def test_units_and_reserve_are_computed_from_the_arguments_in_the_callers_thread(rs):
    threads = set()

    def size(text, *, extra):
        threads.add(threading.current_thread())
        return len(text) + extra

    @rs.budget("x", reserve=size)
    @rs.slots("x", units=lambda text, extra: extra)
    @rs.limit("x", units=size)
    async def ask(text, *, extra):
        return taken(rs), held(rs), money(rs)[1]

    assert asyncio.run(ask("abc", extra=1)) == (4, 1, "4.00")
    assert threads == {threading.current_thread()}


def test_invalid_computed_amounts_stop_the_call(rs):
    for verb in (rs.limit, rs.slots):
        call = verb("x", pytest.fail, units=lambda units: units)
        for units in (0, -1, 1.0, True, None):
            with pytest.raises(ConfigError, match="units= function: must be a whole number"):
                call(units)
        with pytest.raises(ValidationError, match="units: must be at most 1"):
            call(11)
        with pytest.raises(ConfigError, match="async"):
            verb("x", units=asyncio.sleep)
    for amount in (0, -1, True, None, float("nan")):
        with pytest.raises(ConfigError, match="reserve"):
            rs.budget("x", pytest.fail, reserve=lambda amount: amount)(amount)
    assert (taken(rs), held(rs), money(rs)) == (0, 0, ("0.00", "0.00"))
