"""The in-memory replica, in real time and with an advanced clock."""

import asyncio
import json
from base64 import b64encode
from collections.abc import Awaitable, Callable
from functools import wraps
from itertools import count
from typing import Any

from runstate_api.testing.replica import Clocks, MemoryReplica
from runstate_statemachine.core.events import events_after
from runstate_statemachine.primitives.timers.handlers import PollTimers
from runstate_statemachine.schema.log_entry import OPERATOR, encode_operation
from tests.api.dispatch.test_operations import eventually
from tests.api.support.replica import ManualClocks

ACTOR = b"s" * 32  # stands in for the hash of a secret


class Shop:
    """A replica with a space, called directly without HTTP."""

    def __init__(self, clocks: Clocks) -> None:
        self.replica = MemoryReplica("http://nowhere", clocks)
        self.space = self.do("spaces.create", {"name": "s"}, OPERATOR)["id"]
        hashed = b64encode(ACTOR).decode()
        self.do("spaces.create-key", {"spaceId": self.space, "hash": hashed}, OPERATOR)
        self.run = self.do("runs.join", {"name": "r"})["id"]

    def do(self, name: str, arguments: dict[str, Any], actor: bytes = ACTOR) -> Any:
        space = "" if actor == OPERATOR else self.space
        operation = encode_operation(name, space, actor, 0, None, json.dumps(arguments).encode())
        (outcome,) = self.replica.append([operation])
        assert outcome.status < 300, outcome
        return json.loads(outcome.body)

    def events(self, type_: str) -> list[int]:
        """Return the wall times of the events of this type."""
        rows = events_after(self.replica.machine.store, self.space)
        return [event.created_at_ms for event in rows if event.type == type_]


def in_a_loop(test: Callable[[], Awaitable[None]]) -> Callable[[], None]:
    @wraps(test)
    def run() -> None:
        asyncio.run(test())  # type: ignore[arg-type]

    return run


@in_a_loop
async def test_every_entry_has_the_same_offset_between_its_clocks() -> None:
    class Ticking(Clocks):
        ticks = count()
        lease_ms = property(lambda self: next(self.ticks) ** 2)

    replica, offsets = MemoryReplica("http://nowhere", Ticking()), set()
    for _ in range(3):
        replica.append([])
        offsets.add(replica.machine.wall_now_ms - replica.machine.lease_now_ms)
    assert len(offsets) == 1


@in_a_loop
async def test_advance_fires_each_timer_at_its_due_time() -> None:
    shop = Shop(ManualClocks())
    began = shop.replica.clocks.wall_ms
    for seconds in (120, 60, 300):
        shop.do("timers.create", {"scopeId": shop.run, "afterSeconds": seconds})
    shop.replica.advance(200_000)
    assert [at - began for at in shop.events("timer.fired")] == [60_000, 120_000]
    assert shop.replica.clocks.wall_ms == began + 200_000


@in_a_loop
async def test_cron_timers_are_rescheduled() -> None:
    shop = Shop(ManualClocks())  # at midnight
    hour_ms = 3_600_000
    first_ms = shop.replica.clocks.wall_ms + hour_ms
    shop.do("timers.create", {"scopeId": shop.run, "cron": "0 * * * *", "firstMs": first_ms})
    for _ in range(3):
        shop.replica.advance(hour_ms)
        (fired,) = shop.replica.machine.query("timers.poll", PollTimers(scope_id=shop.run), shop.space, ACTOR).timers
        shop.do("timers.ack", {"timerId": fired.id, "token": fired.token})
    assert shop.events("timer.fired") == [first_ms + hour_ms * hours for hours in range(3)]


@in_a_loop
async def test_leases_expire_in_real_time() -> None:
    shop = Shop(Clocks())
    shop.replica.start()
    shop.do("claims.acquire", {"key": "k", "scopeId": shop.run, "holder": "h", "holderSession": "s", "leaseSeconds": 1})
    assert not shop.events("claim.lapsed")
    await eventually(lambda: bool(shop.events("claim.lapsed")))
    shop.replica.stop()
