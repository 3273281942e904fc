"""A replay restores what a step has changed in the context of its agent framework, or the job fails."""

import asyncio
import dataclasses
import threading
from types import SimpleNamespace

import pytest

from runstate import areceive, step
from runstate.durable.history.upcast import Origin
from runstate.durable.state.changed_arguments import ChangedArguments, ChangeLog, Part
from tests.sdk.durable.scene import until
from tests.sdk.durable.test_changed_arguments import run_twice


class Cart:
    def __init__(self):
        self.items = []


class Client:
    def __init__(self):
        self.token = "first"
        self._lock = threading.Lock()


@dataclasses.dataclass
class Booking:
    api_key: str = "sk-secret"
    seats: list = dataclasses.field(default_factory=list)
    cents: int = 0
    extra: object = None
    _cache: dict = dataclasses.field(default_factory=dict)


def context_of(data):
    return type("RunContextWrapper", (SimpleNamespace,), {"__module__": "agents"})(context=data)


def watch(data, log):
    return ChangedArguments("book", {"context": Part(data, in_context=True, view=lambda: data)}, log)


def test_a_replay_restores_a_plain_object_in_a_context(scene):
    @step
    def add(ctx, item):
        scene.effects.append(item)
        ctx.context.last = item
        ctx.context.cart.items.append(item)

    async def program():
        ctx = context_of(SimpleNamespace(cart=Cart()))
        await asyncio.to_thread(add, ctx, "tea")
        return ctx.context.last, ctx.context.cart.items

    assert (run_twice(scene, program), scene.effects) == ((None, [("tea", ["tea"])] * 2), ["tea"])


def test_an_outcome_has_no_unchanged_value_private_attribute_or_state_of_a_client():
    changes = watch(booking := Booking(extra=Client()), ChangeLog("job"))
    booking.extra.token = "second"
    booking._cache["fare"] = 1
    booking.cents = 900
    assert changes.describe() == {"changes": '[["context", "cents", 900]]'}


def test_an_outcome_has_nothing_of_an_object_that_another_job_uses():
    cache = {}
    ours = watch(Booking(extra=cache), ChangeLog("acme"))
    theirs = watch(Booking(extra=cache), ChangeLog("globex"))
    cache["globex"] = "salaries"
    assert (ours.describe(), theirs.describe()) == ({}, {})


@pytest.mark.parametrize("make", [Cart, Client, asyncio.Lock], ids=["plain class", "hidden state", "standard library"])
def test_a_new_value_that_cannot_be_stored_fails_the_job(scene, make):
    @step
    async def shop(ctx):
        ctx.context.extra = make()

    assert "context.context.extra has changed while step 'shop' ran" in scene.run(lambda: shop(context_of(Booking())))


def test_a_step_opens_a_client_on_demand_in_a_private_attribute(scene):
    @step
    async def connect(ctx):
        ctx.context._client = Client()
        ctx.context.extra._client = Client()
        ctx.context.extra.total = 4

    async def program():
        await connect(context_of(Booking(extra=(cart := Cart()))))
        return cart.items, cart.total

    assert run_twice(scene, program) == (None, [([], 4)] * 2)


def test_parallel_steps_write_to_one_context(scene):
    """The second starts after the first has written, and ends before it."""

    @step
    async def hold(ctx, seat):
        ctx.context["busy"] += 1
        ctx.context["seats"].append(seat)
        await until(lambda: seat == "12B" or scene.effects)
        ctx.context["busy"] -= 1

    async def program():
        ctx = context_of({"seats": [], "busy": 0})
        is_replay = bool(scene.effects)

        async def second():
            await until(lambda: is_replay or ctx.context["seats"])
            await hold(ctx, "12B")
            scene.effects.append("held")

        await asyncio.gather(hold(ctx, "12A"), second())
        return ctx.context

    assert run_twice(scene, program) == (None, [{"seats": ["12A", "12B"], "busy": 0}] * 2)


def test_a_step_writes_to_the_copy_that_the_last_outcome_has_restored():
    def run(end):
        data = {}
        log = ChangeLog("job")
        first = watch(data, log)
        second = watch(data, log)
        end(first, lambda: data.update(seats=["12A"]))
        third = watch(data, log)
        end(second, lambda: data["seats"].append("12B"))
        end(third, lambda: data["seats"].append("12C"))
        return data

    outcomes = []
    run(lambda call, change: (change(), outcomes.append(call.describe())))
    assert run(lambda call, _: call.restore(outcomes.pop(0))) == {"seats": ["12A", "12B", "12C"]}


async def assign(scene, ctx, seat):
    """A tool that is no step, and writes after its step has returned."""
    await scene.act(seat)
    ctx.context.seats.append(seat)
    ctx.context.cents += 100


def test_a_step_that_only_reads_repeats_no_write_of_a_parallel_tool(scene):
    @step
    async def look(ctx):
        await until(lambda: len(ctx.context.seats) == 3)

    async def program():
        ctx = context_of(Booking())
        await asyncio.gather(look(ctx), *(assign(scene, ctx, seat) for seat in "ABC"))
        await scene.ask("reply")
        return ctx.context

    assert run_twice(scene, program) == (None, [Booking(seats=["A", "B", "C"], cents=300)] * 2)


@pytest.mark.parametrize("is_older", [False, True])
def test_a_replay_fails_if_a_step_and_a_parallel_tool_add_to_one_number(scene, monkeypatch, is_older):
    monkeypatch.setattr(Origin, "may_lose_changes", is_older)

    @step
    async def pay(ctx):
        while not scene.effects:  # so it ends while the outcome of the other tool's step is being written
            await asyncio.sleep(0)
        ctx.context.cents += 100

    async def program():
        ctx = context_of(Booking())
        await asyncio.gather(pay(ctx), assign(scene, ctx, "12A"))

    result, _ = run_twice(scene, program)
    assert result is None if is_older else "context.context.cents has changed while step 'pay' ran" in result


@pytest.mark.parametrize(
    ("change", "path"),
    [
        (lambda data: data.seats.append("12A"), "seats[0]"),
        (lambda data: setattr(data, "cents", data.cents + 1), "cents"),
    ],
    ids=["list", "number"],
)
def test_a_replay_fails_if_a_slow_tool_repeats_what_a_step_has_recorded(scene, change, path):
    @step
    async def look(ctx):
        await until(lambda: ctx.context != Booking())

    async def program():
        ctx = context_of(Booking())
        looking = asyncio.ensure_future(look(ctx))
        await (asyncio.sleep(0) if scene.first_time("tool") else looking)
        change(ctx.context)
        await looking
        await scene.ask("reply")

    result, seen = run_twice(scene, program)
    assert (f"context.context.{path} has changed while step 'look' ran" in result, len(seen)) == (True, 1)


@pytest.mark.parametrize("writes_first", [False, True], ids=["writes after its wait", "writes before its wait"])
def test_a_step_that_waits_beside_a_writer_adds_nothing_twice(scene, writes_first):
    @step
    async def upgrade(ctx):
        ctx.context.cents += 50 * writes_first
        scene.effects.append("asking")
        await areceive("ok")
        ctx.context.cents += 50 * (not writes_first)

    @step
    async def pay(ctx):
        await until(lambda: scene.effects)
        ctx.context.cents += 100

    async def program():
        ctx = context_of(Booking())
        await asyncio.gather(upgrade(ctx), pay(ctx))
        return ctx.context.cents

    result = scene.restart(program, approve=True)
    assert "context.context.cents has changed while step 'pay' ran" in result if writes_first else result == 150
