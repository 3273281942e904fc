"""Tests that `budget` charges sync and async calls exactly, even if their callers are cancelled or killed."""

import asyncio
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import BudgetExceededError, ConfigError, NotFoundError, Runstate, RunstateError, StoppedError
from tests.clients.lookups import row
from tests.clients.program import ClientProgram
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import empty_space, options

_names = count()


@pytest.fixture
def client(shared_space: Space, request: pytest.FixtureRequest) -> Iterator[Runstate]:
    """A client in a new run."""
    with Runstate(**options(shared_space, run=request.node.name)) as made:
        yield made


@pytest.fixture
def name() -> str:
    return f"llm/ü {next(_names)}"


def sums(space: Space, name: str) -> tuple[int, int]:
    """Spent and reserved, in minor units."""
    found = row(space, space.cluster.nodes[0], "budgets", name)
    return int(found["spentMinor"]), int(found["reservedMinor"])


def test_many_calls_at_once_are_charged_to_the_cent(shared_space: Space, client: Runstate, name: str) -> None:
    held: list[tuple[int, int]] = []

    @client.budget(name, reserve="0.40", cost=lambda cents: f"{cents / 100:.2f}", limit=100)
    async def ask(cents: int) -> int:
        if cents == 50:
            held.append(await asyncio.to_thread(sums, shared_space, name))
        return cents

    async def main() -> list[int]:
        return await asyncio.gather(*[ask(cents) for cents in range(101)])

    assert asyncio.run(main()) == list(range(101))
    assert held[0][1] >= 40
    assert sums(shared_space, name) == (5050, 0)

    @client.budget(name, reserve=0.1 + 0.2)
    def plain() -> None:
        context = client.context()
        assert context is not None
        assert context.run.id == client.run_id()

    threads = [threading.Thread(target=plain) for _ in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sums(shared_space, name) == (5050 + 20 * 30, 0)


def test_calls_over_the_limit_do_not_run(shared_space: Space, client: Runstate, name: str) -> None:
    called: list[int] = []

    @client.budget(name, reserve="0.30", limit="1.00")
    async def ask(number: int) -> None:
        called.append(number)
        await asyncio.sleep(0.3)

    async def main() -> list[Any]:
        return await asyncio.gather(*[ask(number) for number in range(10)], return_exceptions=True)

    refused = [error for error in asyncio.run(main()) if isinstance(error, BudgetExceededError)]
    assert (len(called), len(refused)) == (3, 7)
    assert sums(shared_space, name) == (90, 0)
    # An overdraft does not take spentMinor above the limit.
    assert client.budget(name, lambda: "9.99", reserve="0.10", cost=str)() == "9.99"
    assert sums(shared_space, name) == (100, 0)


def test_failed_call_is_free_and_invalid_cost_is_charged_the_reservation(
    shared_space: Space, client: Runstate, name: str
) -> None:
    in_thread: list[Any] = []

    def cost(result: Any) -> Any:
        in_thread.append(threading.current_thread())
        return result["usd"]

    def ask(result: Any) -> Any:
        if isinstance(result, Exception):
            raise result
        return result

    asked = client.budget(name, ask, reserve="0.30", cost=cost, limit=5)
    with pytest.raises(LookupError):
        asked(LookupError())
    assert sums(shared_space, name) == (0, 0)
    assert asked({"usd": 0}) == {"usd": 0}
    assert sums(shared_space, name) == (0, 0)
    for number, broken in enumerate([{}, {"usd": "much"}, {"usd": None}], 1):
        with pytest.raises(ConfigError, match="cost"):
            asked(broken)
        assert sums(shared_space, name) == (30 * number, 0)
    assert set(in_thread) == {threading.current_thread()}


def test_cancelled_calls_leave_nothing_reserved(shared_space: Space, client: Runstate, name: str) -> None:
    """Cancel at many points: while the call reserves, runs the function and settles."""
    client.setup(budgets={name: {"limit": 100}})
    started: list[int] = []
    done: list[int] = []

    async def main() -> None:
        @client.budget(name, reserve="0.20", cost=lambda _: "0.07")
        async def ask(number: int) -> None:
            started.append(number)
            await asyncio.sleep(0.003)
            done.append(number)

        begun = time.monotonic()
        await ask(-1)
        whole = time.monotonic() - begun
        for step in range(60):
            asking = asyncio.ensure_future(ask(step))
            # However fast the first call was, the last one ends.
            await asyncio.wait([asking], timeout=whole * step / 30 if step < 59 else HANG_SECONDS)
            asking.cancel()
            await asyncio.wait([asking])

    asyncio.run(main())
    eventually(
        lambda: sums(shared_space, name)[1] == 0, within_seconds=BEFORE_EXPIRY_SECONDS, what="nothing is reserved"
    )
    spent, _ = sums(shared_space, name)
    assert spent == 7 * len(done) + 20 * (len(started) - len(done))
    assert 1 < len(done) < 61


def test_call_is_charged_if_its_run_ends_meanwhile(shared_space: Space, client: Runstate, name: str) -> None:
    with Runstate(**options(shared_space, run=client._space.session.options.run)) as other:

        @client.budget(name, reserve="0.30", cost=lambda _: "0.25", limit=5)
        def ask() -> str:
            other.stop()
            return "done"

        assert ask() == "done"
        assert sums(shared_space, name) == (25, 0)
        with pytest.raises(StoppedError):
            ask()
        assert sums(shared_space, name) == (25, 0)


def test_work_whose_reservation_was_released_is_charged_late(shared_space: Space, client: Runstate, name: str) -> None:
    node = shared_space.cluster.nodes[0]

    @client.budget(name, reserve="0.20", cost=lambda _: "0.30", limit=1)
    def ask() -> None:
        budget = row(shared_space, node, "budgets", name)["id"]
        (held,) = shared_space.do(node, "GET", f"/budgets/{budget}")["reservations"]
        ended = {"reservationId": held["id"], "workKey": "somebody else"}
        shared_space.do(node, "POST", f"/budgets/{budget}/void", ended)

    ask()
    assert sums(shared_space, name) == (30, 0)


@pytest.mark.slow
def test_reservation_of_a_killed_worker_is_unspent_and_has_a_deadline(
    shared_space: Space, name: str, tmp_path: Path
) -> None:
    """Killed between the reserve and the settlement."""
    never = tmp_path / "never"
    (node,) = shared_space.cluster.nodes
    with ClientProgram("ours", "budget_late.py", shared_space, node, tmp_path, name, never) as program:
        program.wait_for("runs")
        program.program.kill()
    assert sums(shared_space, name) == (0, 20)
    budget = row(shared_space, node, "budgets", name)["id"]
    (held,) = shared_space.do(node, "GET", f"/budgets/{budget}")["reservations"]
    assert timedelta(minutes=50) < datetime.fromisoformat(held["settleBy"]) - datetime.now(UTC) < timedelta(minutes=61)


@pytest.mark.slow
def test_budget_program_matches_the_released_client(tmp_path: Path) -> None:
    seen = []
    for version in ("0.3.0", "ours"):
        with (
            empty_space() as (space, node),
            ClientProgram(version, "budget_life.py", space, node, tmp_path, name=version) as program,
        ):
            seen.append(program.finish())
            assert sums(space, "größe/1 %") == (100, 0)
    assert (seen[0].pop("unknown"), seen[1].pop("unknown")) == ("NOT_FOUND", "NotFoundError")
    assert seen[0] == seen[1]


def test_rejects_invalid_budget_options(client: Runstate, name: str) -> None:
    for options_, match in [
        ({"reserve": "much"}, "reserve"),
        ({"reserve": 1, "currency": "USD"}, "limit="),
        ({"reserve": 1, "limit": 0}, "limit"),
        ({"reserve": 1, "limit": 1, "currency": "dollar"}, "currency"),
    ]:
        with pytest.raises(ConfigError, match=match):
            client.budget(name, **options_)
    with pytest.raises(ConfigError, match="function"):
        client.budget(name, 3, reserve=1)
    with pytest.raises(NotFoundError):
        client.budget(name, lambda: 1, reserve=1)()


def test_setup_checks_everything_before_it_sends_anything(shared_space: Space, client: Runstate, name: str) -> None:
    given: dict[str, Any] = {
        "limits": {name: {"max": 60, "per": "minute"}},
        "slots": {name: {"max": 5}},
        "budgets": {name: {"limit": "50.00", "currency": "eur"}},
    }
    for wrong, match in [
        ({"slots": {name: {"max": 0}}}, r"slots.*max"),
        ({"budgets": {name: {"limit": 1, "scale": 12}}}, r"budgets.*scale"),
        ({"limits": {name: {"maximum": 5}}}, r"limits.*maximum"),
        ({"budgets": {"": {}}}, "budgets"),
    ]:
        with pytest.raises(ConfigError, match=match):
            client.setup(**{**given, **wrong})
    node = shared_space.cluster.nodes[0]
    assert name not in {row["name"] for row in shared_space.do(node, "GET", "/permits")["permits"]}
    client.setup(**given)
    asyncio.run(client.asetup(**given))
    client.setup(limits={name: {}}, slots={name: {}}, budgets={name: {}})
    assert row(shared_space, node, "allowances", name)["windowSeconds"] == 60
    assert row(shared_space, node, "permits", name)["units"] == 5
    assert row(shared_space, node, "budgets", name)["currency"] == "EUR"
    with pytest.raises(RunstateError, match="max=5, not max=6") as caught:
        client.setup(slots={name: {"max": 6}})
    assert caught.value.details["differs"] == ["units"]


@pytest.mark.slow
def test_call_that_ends_during_an_outage_is_charged_afterwards(shared_space: Space, name: str) -> None:
    with (
        Proxy(shared_space.cluster.nodes[0].url) as proxy,
        Runstate(**options(shared_space, [proxy.url], run=name, retries=0)) as client,
    ):

        @client.budget(name, reserve="0.30", cost=lambda _: "0.25", limit=5)
        def ask() -> str:
            proxy.lose(lambda request: True)
            return "done"

        assert ask() == "done"
        assert sums(shared_space, name) == (0, 30)
        proxy.lose(None)
        eventually(lambda: sums(shared_space, name) == (25, 0), what="charged")
