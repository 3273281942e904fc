"""The table of charges in ops/docs/reference/budgets.md. Outages and killed processes are in test_budget.py."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from typing import Any

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import (
    BudgetExceededError,
    ConfigError,
    LeaseLostError,
    Runstate,
    RunstateError,
    TaskFailedError,
    report_cost,
)
from runstate.testing import Server, server
from tests.sdk.support.workers import serving

PRICED: dict[str, Any] = {"name": "llm", "reserve": 0.004, "cost": lambda _: 0.0004}


@pytest.fixture
def memory() -> Iterator[Server]:
    with server() as made:
        yield made


@pytest.fixture
def rs(memory: Server) -> Runstate:
    client = memory.client(run="charges")
    client.setup(budgets={"llm": {"limit": 0.10}})
    return client


def spent(rs: Runstate, name: str = "llm") -> str:
    """Return the exact spending, once nothing is reserved."""
    budget = rs.scopes.create().budget(name)
    eventually(
        lambda: budget.status()["reserved"] == "0.00", within_seconds=BEFORE_EXPIRY_SECONDS, what="nothing is reserved"
    )
    return budget.status()["spent"]


@pytest.mark.parametrize("kind", [float, str, Decimal])
def test_sub_cent_costs_exhaust_a_budget(rs: Runstate, kind: type) -> None:
    ask = rs.budget("llm", lambda: "0.004", reserve=0.01, cost=kind)
    for _ in range(23):
        ask()
    with pytest.raises(BudgetExceededError):
        ask()
    assert spent(rs) == "0.092"


@pytest.mark.slow
@pytest.mark.parametrize("through", ["decorator", "async decorator", "around once", "queue", "async queue"])
@pytest.mark.parametrize(
    ("reports", "outcome", "cost", "charge"),
    [
        pytest.param([], 0.0004, float, "0.0004", id="returns"),
        pytest.param([], 1, None, "0.004", id="no cost"),
        pytest.param([0.0001, "0.0002"], 1, None, "0.0003", id="reports instead of cost"),
        pytest.param([0.0004], 0.0004, float, "0.0004", id="reports and cost"),
        pytest.param([], "x" * 70_000, PRICED["cost"], "0.0004", id="too large"),
        pytest.param([], {1}, PRICED["cost"], "0.0004", id="not JSON"),
        pytest.param([], 9.99, float, "9.99", id="overdraft"),
        pytest.param([], "much", float, "0.004", id="cost raises"),
        pytest.param([], LookupError, float, "0.00", id="raises"),
        pytest.param([0.0004], LookupError, float, "0.0004", id="reports and raises"),
        pytest.param([0.0004], LeaseLostError, float, "0.004", id="interrupted"),
        pytest.param([0.005], LeaseLostError, float, "0.005", id="interrupted above the reservation"),
    ],
)
def test_charge_by_outcome(
    rs: Runstate, through: str, reports: list[Any], outcome: Any, cost: Any, charge: str
) -> None:
    def ask(_: int) -> Any:
        for amount in reports:
            report_cost(amount)
        if isinstance(outcome, type):
            raise outcome
        return outcome

    async def aask(number: int) -> Any:
        return ask(number)

    priced, function = PRICED | {"cost": cost}, aask if "async" in through else ask
    if "queue" in through:
        queue = rs.queue("q", function, budget=priced, attempts=1)
        with serving(rs), suppress(TaskFailedError):
            queue.send(1).result()
    else:
        with suppress(LookupError, RunstateError):
            called = rs.budget(**priced)(rs.once(function) if "once" in through else function)(1)
            if "async" in through:
                asyncio.run(called)
    assert spent(rs) == charge


def test_calls_cancelled_in_flight_exhaust_a_budget(rs: Runstate) -> None:
    @rs.budget("llm", reserve=0.04)
    async def ask() -> None:
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    for error in (asyncio.CancelledError, asyncio.CancelledError, BudgetExceededError):
        with pytest.raises(error):
            asyncio.run(ask())
    assert spent(rs) == "0.08"


def test_a_call_cancelled_while_it_waits_for_a_slot_is_free(rs: Runstate) -> None:
    slot, pool = rs.slots("gpu", max=1), rs.scopes.create().pool("gpu")

    async def main() -> None:
        call = asyncio.ensure_future(rs.budget(**PRICED)(slot(asyncio.sleep))(0))
        await asyncio.to_thread(eventually, lambda: pool.status()["waiting"], what="it waits")
        call.cancel()
        await asyncio.wait([call])

    with slot:
        asyncio.run(main())
    assert spent(rs) == "0.00"


def test_a_stored_result_of_an_inner_once_is_free(rs: Runstate) -> None:
    ask = rs.budget(**PRICED)(rs.slots("gpu", max=1)(rs.once(lambda: 1, name="ask")))
    assert (ask(), ask(), spent(rs)) == (1, 1, "0.0004")
    assert rs.budget(**PRICED)(lambda: ask())() == 1  # this function itself runs
    assert spent(rs) == "0.0008"


@pytest.mark.parametrize("duration", ["2h", "3d"])
@pytest.mark.parametrize("stopped", [False, True])
def test_a_call_that_outlasts_its_reservation_and_lease_is_charged(
    rs: Runstate, memory: Server, duration: str, stopped: bool
) -> None:
    @rs.budget("llm", reserve=0.05, cost=float)
    @rs.slots("gpu", max=1)
    def ask() -> float:
        if stopped:
            rs.stop()
        memory.advance(duration)
        return 0.02

    with pytest.raises(RunstateError):
        ask()
    assert spent(rs) == "0.02"


@pytest.mark.parametrize(("reaction", "charge"), [("returns", "0.0008"), ("raises", "0.0044"), ("async", "0.0044")])
def test_jobs_that_gather_no_longer_needs_are_charged(rs: Runstate, memory: Server, reaction: str, charge: str) -> None:
    both = threading.Barrier(2)

    def ask(slow: bool) -> None:
        both.wait(HANG_SECONDS)
        if slow:
            eventually(rs.context().signal.is_set, what="the job is cancelled")
            if reaction == "raises":
                raise InterruptedError

    async def aask(slow: bool) -> None:
        await asyncio.to_thread(both.wait, HANG_SECONDS)
        if slow:
            await asyncio.Event().wait()

    queue = rs.queue("q", aask if reaction == "async" else ask, budget=PRICED, concurrency=2)
    with serving(rs):
        queue.gather([False, True], need=1)
        memory.advance(60)
        eventually(lambda: spent(rs) == charge, what="the late charge")
    assert spent(rs) == charge


@pytest.mark.parametrize("decorated", [False, True])
def test_a_thread_left_running_at_shutdown_is_charged(
    rs: Runstate, decorated: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runstate.queues.worker.consumer.CHARGE_WAIT_SECONDS", HANG_SECONDS)
    started, finish = threading.Event(), threading.Event()
    priced: dict[str, Any] = {"name": "llm", "reserve": 0.02, "cost": float}

    def ask(_: int) -> float:
        started.set()
        finish.wait(HANG_SECONDS)
        return 0.03

    async def main() -> None:
        worker = asyncio.ensure_future(rs.aserve())
        await asyncio.to_thread(started.wait, HANG_SECONDS)
        for _ in range(2):
            worker.cancel()
            await asyncio.sleep(0.01)
        await asyncio.wait([worker])

    (rs.queue("q", rs.budget(**priced)(ask)) if decorated else rs.queue("q", ask, budget=priced)).send(1)
    asyncio.run(main())
    assert spent(rs) == "0.02"
    finish.set()
    eventually(lambda: spent(rs) == "0.03", what="the difference is charged")


@pytest.mark.parametrize("declared_by", ["producer", "mailbox", "worker"])
def test_a_budget_that_only_one_side_declares_is_charged(rs: Runstate, declared_by: str) -> None:
    exact: Any = {"budgets": [{"name": "llm", "reserve": "0.004"}]}
    rs.mailboxes.ensure("q", requirements=exact if declared_by == "mailbox" else None)
    rs.queue("q", abs, budget={"name": "llm", "reserve": "0.004"} if declared_by == "worker" else None)
    needs = {"producer": exact, "mailbox": None, "worker": {}}[declared_by]
    with serving(rs):
        rs.scope(rs.run_id()).mailbox("q").submit(1, key="k", requirements=needs).result()
    assert spent(rs) == "0.004"


def test_different_budgets_of_producer_and_worker_are_both_enforced(
    rs: Runstate, memory: Server, caplog: pytest.LogCaptureFixture
) -> None:
    rs.setup(budgets={"team": {"limit": 1}})
    done: list[int] = []
    rs.queue("q", done.append, budget={"name": "llm", "reserve": 0.06})
    producer = memory.client(run="charges").queue("q", budget={"name": "team", "reserve": 0.02})
    with serving(rs):
        producer.send(1).result(timeout=HANG_SECONDS)
        assert (spent(rs), spent(rs, "team")) == ("0.06", "0.02")
        producer.send(2)
        eventually(lambda: "did not start" in caplog.text, what="'llm' refuses the second job")
    assert (done, spent(rs), spent(rs, "team")) == ([1], "0.06", "0.02")


def test_reports_go_to_the_budgets_of_the_innermost_function(rs: Runstate) -> None:
    @rs.budget("team", reserve=0.01, limit=1)
    @rs.budget("llm", reserve=0.01)
    def ask() -> None:
        report_cost(0.001)
        report_cost(0.002, budget="team")

    rs.budget("llm", lambda: ask(), reserve=0.01, cost=lambda _: 0)()
    assert (spent(rs), spent(rs, "team")) == ("0.001", "0.003")
    with pytest.raises(ConfigError, match="no call under a budget"):
        report_cost(1)


def test_handles_reserve_and_settle_sub_cent_amounts(rs: Runstate) -> None:
    budget = rs.scopes.create().budget("llm")
    held = budget.reservation(budget.reserve(amount="0.025").id)
    amounts = (held.reserved, held.settle(amount=0.0004, usage_key="a")["charged"], held.reserved)
    assert amounts == ("0.025", "0.0004", "0.0246")
    held.settle(amount=1, usage_key="b", final=True)
    assert spent(rs) == "1.0004"
