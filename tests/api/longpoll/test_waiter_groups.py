"""A model test of waiter groups: no wakeup is lost.

Work appears and disappears, proposals are slow or fail, clients disconnect, time alone makes work available, and some
work is withheld from some requests. Once everything has settled, no request may be waiting for work that it can get.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate_api.core.counters import HttpCounters
from runstate_api.core.replica import Unavailable
from runstate_api.core.shared_rounds import SharedRounds
from runstate_api.http.endpoint import NoResponse
from runstate_api.http.request import Call
from runstate_api.longpoll.parking import ParkedRequests
from runstate_api.longpoll.watchers import WatchRegistry
from runstate_statemachine.core.declarations import Offer
from runstate_statemachine.machine import ApplyResult, Outcome
from runstate_statemachine.schema.errors import SCOPE_CANCELLED, ApiError
from tests.api.longpoll.test_client_presence import Link
from tests.api.support.steady_loop import run_steadily
from tests.tiers import seeds

KINDS = ("a", "b")  # what a request asks for; "any" is served by both
BARRED = "barred"  # waits in the group of "any", but the second kind is withheld from it
OPEN_MS = 10
BEHIND_MS = 3  # entry timestamps lag the time that readers see


class Shop:
    """A fake replica whose state is a stock of identical items of each kind."""

    def __init__(self, seed: int, rough: str) -> None:
        self.random = random.Random(seed)
        self.rough = rough
        self.machine: Any = self
        self.draining = False
        self.index = 0
        self.shelf = 0  # part of the topic name; it changes, so that groups must register again
        self.stock = Counter[str]()
        self.opens_ms: int | None = None  # wall time at which one more item of each kind appears
        self.ended = False
        self.proposals = 0
        self._subscribers: list[Any] = []
        self._jumped: list[Any] = []
        self._now = asyncio.get_running_loop().time
        self.keep_alive = lambda: None
        self.subscribe = self._subscribers.append
        self.subscribe_jumps = self._jumped.append

    def read_wall_ms(self) -> int:
        return int(self._now() * 1000)

    def serving(self, kind: str) -> list[str]:
        return [KINDS[0]] if kind == BARRED else [one for one in KINDS if one == kind or kind == "any"]

    def there(self, kind: str) -> int:
        return sum(self.stock[one] for one in self.serving(kind))

    def members(self) -> list[str]:
        return ["n1", "n2", "n3"]

    def offer(self, name: str, request: Any, space: str, actor: bytes) -> Offer:
        kind = request.kind
        if self.ended:
            raise ApiError(SCOPE_CANCELLED, "the run ended")
        count = self.there(kind)
        if count and self.rough == "under":
            count = max(1, count // 2)
        elif count and self.rough == "over":
            count *= 3
        things = self.topics(KINDS if kind == BARRED else self.serving(kind))
        opens_ms = None if count else self.opens_ms
        shared = () if len(things) > 1 else ((things[0], self.there(kind) if count else 1),)
        return Offer(count, (*things, ("runs", "r")), opens_ms, shared, kind == BARRED and self.stock[KINDS[1]] > 0)

    def topics(self, kinds: Iterable[str]) -> list[tuple[str, str]]:
        return [("stock", f"{kind} {self.shelf}") for kind in kinds]

    def apply(self, change: Any = None, *, jump: bool = False) -> Any:
        """Apply one entry. With `jump`, report it as a snapshot instead of its topics."""
        self.index += 1
        before, known = self.stock.copy(), (self.ended, self.opens_ms)
        if self.opens_ms is not None and self.opens_ms <= self.read_wall_ms() - BEHIND_MS:
            self.opens_ms = None
            self.stock.update(KINDS)
        answer = None if change is None else change()
        touched = self.topics(one for one in KINDS if self.stock[one] > before[one])
        if self.random.random() < 0.2:
            touched = self.topics(KINDS)
            self.shelf += 1
        if known != (self.ended, self.opens_ms):
            touched.append(("runs", "r"))
        if jump:
            for jumped in self._jumped:
                jumped(self.index)
        else:
            for subscriber in self._subscribers:
                subscriber(self.index, ApplyResult([], touched))
        return answer

    def take(self, kind: str, share: int = 1) -> int:
        """Apply a proposal and return its status."""
        if self.ended:
            return 409
        found = [one for one in self.serving(kind) if self.stock[one]]
        if not found:
            return 204
        self.stock[found[0]] -= min(share, self.stock[found[0]])
        return 200

    async def confirm(self) -> None:
        await self.dawdle()

    async def propose(self, kind: str, share: int) -> Outcome:
        assert share > 0
        self.proposals += 1
        await self.dawdle()
        fate = self.random.random()
        if fate < 0.04:
            raise Unavailable("no leader")
        status = self.apply(lambda: self.take(kind, share))
        index = self.index
        if fate < 0.08:
            raise NoResponse
        await self.dawdle()
        return Outcome(status, "", b"", index, 0)

    async def dawdle(self) -> None:
        for _ in range(self.random.choice((0, 0, 1, 2, 5, 20))):
            await asyncio.sleep(0)


class Scene:
    def __init__(self, seed: int, rough: str) -> None:
        self.shop = Shop(seed, rough)
        self.registry = WatchRegistry(self.shop)  # type: ignore[arg-type]
        self.counters = HttpCounters()
        self.parking = ParkedRequests(self.shop, self.registry, SharedRounds(), self.counters)  # type: ignore[arg-type]
        self.waiting: dict[asyncio.Task[Outcome], tuple[str, Link]] = {}
        self.ended = Counter[Any]()
        park = SimpleNamespace(offer=None, group=lambda request: request.kind.replace(BARRED, "any"), size_field="size")
        self.declared: Any = SimpleNamespace(name="recv", park=park)

    def ask(self, kind: str, wait_ms: int) -> asyncio.Task[Outcome]:
        link = Link()
        now = asyncio.get_running_loop().time()
        call = Call("req", "POST", "/", "", None, link, now, now + 8)
        work = self.parking.serve(
            self.declared,
            call,
            SimpleNamespace(kind=kind, size=self.shop.random.choice((1, 1, 1, 4))),  # type: ignore[arg-type]
            wait_ms,
            None,
            self.shop.confirm,
            lambda share: self.shop.propose(kind, share),
        )
        task = asyncio.get_running_loop().create_task(work)
        self.waiting[task] = (kind, link)
        task.add_done_callback(self._done)
        return task

    def _done(self, task: asyncio.Task[Outcome]) -> None:
        del self.waiting[task]
        error = task.exception()
        self.ended[task.result().status if error is None else type(error)] += 1

    async def act(self) -> None:
        shop, dice = self.shop, self.shop.random
        match dice.randrange(16):
            case 0 | 1 | 2 | 3 | 4 | 5:
                self.ask(dice.choice((*KINDS, "any", BARRED)), dice.choice((0, 3, 60_000, 60_000, 60_000)))
            case 6:
                shop.apply(lambda: shop.stock.update(dice.choices(KINDS, k=dice.choice((1, 1, 2, 5)))))
            case 7 | 8:
                shop.apply(lambda: shop.take("any"), jump=dice.random() < 0.3)  # through another node
            case 9 if self.waiting:
                dice.choice(list(self.waiting.values()))[1].lose()
            case 11 if shop.opens_ms is None:
                opens_ms = shop.read_wall_ms() + dice.randrange(OPEN_MS)
                shop.apply(lambda: setattr(shop, "opens_ms", opens_ms))
            case 12 if dice.random() < 0.3:
                shop.apply(lambda: shop.stock.update(dice.choice(KINDS)), jump=True)  # a snapshot
            case 13 if dice.random() < 0.3:
                await asyncio.sleep(0.003)
            case _:
                await shop.dawdle()

    def kept_waiting(self) -> list[str]:
        """Requests that could be served and are not."""
        return [kind for kind, _ in self.waiting.values() if self.shop.there(kind) or self.shop.opens_ms is not None]

    async def come_to_rest(self) -> None:
        try:
            async with asyncio.timeout(BEFORE_EXPIRY_SECONDS):
                while self.kept_waiting():
                    await asyncio.sleep(0.001)
        except TimeoutError:
            pytest.fail(f"{len(self.kept_waiting())} wait for what is there: {self.shop.stock}")


@pytest.mark.parametrize("rough", ["exact", "under", "over"])
@seeds(range(12), fast=3)
def test_long_polls_never_miss_a_wakeup(seed: int, rough: str) -> None:
    async def scenario() -> None:
        scene = Scene(seed, rough)
        for _ in range(6):
            for _ in range(150):
                await scene.act()
            await scene.come_to_rest()
        assert scene.ended[200] > 20, scene.ended
        assert scene.ended[204] > 0, scene.ended
        assert scene.ended[NoResponse] > 0, scene.ended
        scene.shop.opens_ms = None
        scene.shop.apply(scene.shop.stock.clear)
        for _ in range(10):
            scene.ask(scene.shop.random.choice((*KINDS, "any")), 60_000)
            await scene.shop.dawdle()
        proposals = scene.shop.proposals
        scene.shop.apply(lambda: setattr(scene.shop, "ended", True))
        async with asyncio.timeout(BEFORE_EXPIRY_SECONDS):
            while scene.waiting:
                await asyncio.sleep(0)
        assert scene.ended[ApiError] >= 10
        assert scene.shop.proposals == proposals, "a rejected request is not proposed"
        assert len(scene.parking) == 0
        assert (len(scene.registry), scene.registry._watchers) == (0, {})
        contention = scene.parking._contention
        assert (contention._pending, contention._blocked) == ({}, {})

    run_steadily(scenario())
