"""Scenarios of what format 6 records about a step: the types of its result, its changes and its traits."""

import threading
from builtins import frozendict
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import PurePosixPath
from types import SimpleNamespace
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
from modes import call, sleep, step, together
from scenario import PHASE, POLL_SECONDS, REPORT, STOPPED, Scenario, act, client, effect, queue, stop, wait_until

import runstate

PASSES = []
# A deploy adds a field with a default.
Parcel = make_dataclass("Parcel", [("weight", int), *([] if PHASE == "park" else [("is_fragile", bool, False)])])


class Change(pydantic.BaseModel):
    name: str | None = None
    address: str | None = None
    photo: bytes = b""


@dataclass
class Tenant:
    name: str


async def built_in_types() -> list:
    @step()
    async def collect():
        effect("collect values")
        return [
            [(1, "a"), {1, 2}, frozenset({3}), deque([4], 5), frozendict(a=(1,)), OrderedDict(b=2), Counter("aab")],
            [defaultdict(list, a=[1]), {17: "int", (1, 2): "tuple", date(2027, 1, 9): "date"}],
            [datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Oslo")), datetime(2027, 1, 9, tzinfo=UTC)],
            [time(8, 15), timedelta(days=-1, microseconds=1)],
            [Decimal("0.00040"), Fraction(1, 3), 1 + 2j, float("nan"), float("-inf"), 1.0, 2**70],
            [b"\xff\x00", bytearray(b"\xfe"), UUID(int=17), PurePosixPath("/reports/17")],
        ]

    @step()
    async def read_change() -> Change:
        return Change(name=effect("read the change"), photo=b"\xff\xd8")

    change = await read_change()
    return [repr(await collect()), repr(change), sorted(change.model_fields_set)]


@queue("updates", client.agent)
async def updates(change: Change) -> Change:
    await stop()
    return Change(address=effect(f"update {sorted(change.model_fields_set)}"))


async def unset_fields() -> dict:
    result = await call(updates, updates.acall, Change(name="Zoë"))
    return result.model_dump(exclude_unset=True)


async def changed_arguments() -> list:
    @step()
    async def tidy(cart: dict) -> None:
        cart["items"].sort(key=lambda item: item["price"])
        cart["items"].pop()
        del cart["coupon"]
        cart["added"] = {17: (effect("tidy the cart"), [1e-7])}

    cheap = {"price": 1}
    cart = {"coupon": "spring", "items": [{"price": 3}, {"price": 2}, cheap]}
    await tidy(cart)
    return [repr(cart), cart["items"][0] is cheap]


class Size(Enum):
    LARGE = "large"


async def changed_context() -> list:
    @step()
    async def pack(ctx) -> None:
        order = ctx.context
        order.parcels.append(parcel := Parcel(3))
        order.last = parcel
        order.change = Change(name=effect("pack the order"))
        order.tags.symmetric_difference_update({"new", "packed"})
        order.details = {date(2027, 1, 9): [Size.LARGE, Decimal("0.10"), {1}, frozenset([2])]}
        del order.draft

    order = SimpleNamespace(parcels=[], tags={"new"}, draft=True)
    await pack(type("RunContextWrapper", (SimpleNamespace,), {"__module__": "agents"})(context=order))
    is_same = order.last is order.parcels[0]
    change = order.change.model_dump(exclude_unset=True)
    return [sorted(vars(order)), order.last.weight, is_same, change, list(order.tags), repr(order.details)]


async def lost_change() -> list:
    """No outcome can restore a deque, but the other branch changes it again in the replay."""
    started = threading.Event()
    tags = deque([1])

    @step()
    async def count(_: deque) -> str:
        started.set()
        while "show the tags" not in REPORT["effects"]:
            await sleep(POLL_SECONDS)
        return effect("count the tags")

    async def add_tag() -> str:
        while PHASE == "park" and not started.is_set():
            await sleep(POLL_SECONDS)
        await act("choose a tag")
        tags.append(2)
        return await act("show the tags")

    return [await together(count(tags), add_tag()), sorted(tags)]


async def added_field() -> str:
    @step()
    async def ship(parcel: Parcel) -> str:
        return effect(f"ship {parcel.weight} kg")

    return await ship(Parcel(3))


async def equal_steps() -> dict:
    """The branches start in the opposite order in the replay."""

    @step(ignore=["tenant"])
    async def read_balance(tenant: Tenant) -> str:
        return effect(f"balance of {tenant.name}")

    async def branch(name: str, delay: float) -> tuple:
        await sleep(delay)
        return name, await read_balance(Tenant(name))

    first, second = ("acme", "globex") if PHASE == "park" else ("globex", "acme")
    return dict(await together(branch(first, 0), branch(second, 0.1)))


async def overtaken_step() -> list:
    """Every replay has the opposite order. Without its note, the second worker would outlast the program."""
    is_first_pass = PHASE == "park" and not PASSES
    PASSES.append(PHASE)
    results = []

    async def branch(label: str, *, is_first: bool) -> None:
        while not (is_first or results):
            await sleep(POLL_SECONDS)
        results.append(await act(label))

    await together(branch("wash", is_first=is_first_pass), branch("dry", is_first=not is_first_pass))
    await act("fold")
    if is_first_pass:
        raise runstate.RetryLater(POLL_SECONDS)
    await act("put away")
    return results


def wait_update(_: runstate.Job) -> None:
    wait_until(lambda: any(each.job.id in STOPPED for each in updates.jobs()))


SCENARIOS = {
    "built-in types": Scenario(built_in_types),
    "unset fields": Scenario(pause=unset_fields, in_step=False, park=wait_update),
    "changed arguments": Scenario(changed_arguments),
    "changed context": Scenario(changed_context),
    "lost change": Scenario(lost_change),
    "added field": Scenario(added_field),
    "equal steps on different objects": Scenario(equal_steps),
    "overtaken step": Scenario(overtaken_step, in_step=False, queue="patient"),
}
