"""Stack decorators in any order on one function, and record what the calls do."""

import asyncio
import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest

import runstate
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS
from runstate._core.runtime.loop import private_loop, run_sync
from runstate._core.session.session import Space
from runstate.limits import holds
from runstate.testing import Server, server

FOUR = ("once", "limit", "slots", "budget")
# These are far apart, so that advancing the clock by one of them expires no longer lease.
KEY_LEASE_SECONDS = 200
SLOT_LEASE_SECONDS = 400
HOLD_LEASE_SECONDS = 600


class World:
    """A client, a rival, and one quota, pool and budget, each named "x".

    Attributes:
        body: What the decorated function does. It may return an awaitable if the function is async.
        cost: The `cost=` of budgets.
        seen: The `context()` and the argument of each run of the function, and the argument of each `cost`.
    """

    def __init__(self, made: Server, order: Sequence[str], kind: str, timeout: float = BEFORE_EXPIRY_SECONDS) -> None:
        self.server, self.order, self.kind, self.timeout = made, order, kind, timeout
        self.rs, self.rival = made.client(worker="ann"), made.client(worker="bob")
        self.body: Callable[[Any], Any] = lambda topic: {"pages": 7}
        self.cost: Callable[[Any], Any] = lambda result: 0.0004
        self.seen: list[Any] = []
        self.rival.setup(limits={"x": {"max": 50, "per": "day"}}, slots={"x": {"max": 1}}, budgets={"x": {"limit": 10}})
        self.scope = self.rival.scope(self.rival.run_id())
        self.function = self.decorate(order)
        self.call("first")  # declares the resources, which a merged request never does
        self.seen.clear()

    def decorate(self, order: Sequence[str]) -> Any:
        """Return the function under these decorators, outermost first."""

        def research(topic):
            context = runstate.context()
            self.seen.append((topic, context.attempt, context.key, context.signal.is_set()))
            return self.body(topic)

        async def aresearch(topic):
            result = research(topic)
            return await result if inspect.iscoroutine(result) else result

        def cost(result):
            self.seen.append(("cost", result))
            return self.cost(result)

        rs, waits = self.rs, {"timeout": self.timeout}
        decorators = {
            "once": lambda function: rs.once(function, name="research", attempts=2, lease=KEY_LEASE_SECONDS),
            "limit": rs.limit("x", max=50, per="day", **waits),
            "slots": rs.slots("x", max=1, lease=SLOT_LEASE_SECONDS, **waits),
            "budget": rs.budget("x", limit=10, reserve=0.40, cost=cost),
            "limit-cost": rs.limit("x", max=50, per="day", units=5, cost=lambda result: 2, **waits),
            "budget-hold": rs.budget("x", limit=10, reserve=0.40, cost=cost, on_expiry="charge", **waits),
        }
        function = research if self.kind == "sync" else aresearch
        for name in reversed(order):
            function = decorators[name](function)
        return function

    def call(self, topic: str = "acme") -> Any:
        result = self.function(topic)
        return result if self.kind == "sync" else asyncio.run(result)

    def state(self) -> dict[str, Any]:
        """Return the usage of the resources, after background requests have finished."""
        run_sync(private_loop().drain(HANG_SECONDS))
        money = self.scope.budget("x").status()
        return {
            "taken": self.scope.quota("x").status()["consumed"],
            "held": self.scope.pool("x").status()["unitsInUse"],
            "spent": money["spent"],
            "reserved": money["reserved"],
        }


@contextmanager
def world(
    order: Sequence[str] = FOUR, kind: str = "sync", *, timeout: float = BEFORE_EXPIRY_SECONDS
) -> Iterator[World]:
    with server() as made, pytest.MonkeyPatch.context() as patch:
        # No option sets the lease of a hold. Merged requests use the constant, and single ones the default argument.
        patch.setattr(holds, "LEASE_SECONDS", HOLD_LEASE_SECONDS)
        patch.setitem(holds.acquire_hold.__kwdefaults__, "lease_seconds", HOLD_LEASE_SECONDS)
        yield World(made, order, kind, timeout)


def record_writes(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that collects the last two path segments of each POST from now on, without IDs."""
    writes, request = [], Space.request

    async def recording(space, method, path, *args, **options):
        if method == "POST":
            writes.append(f"{path.split('/')[1]}/{path.rpartition('/')[2]}")
        return await request(space, method, path, *args, **options)

    monkeypatch.setattr(Space, "request", recording)
    return writes
