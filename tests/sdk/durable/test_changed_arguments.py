"""A replay restores what a step has changed in its arguments, or the job fails."""

import asyncio
import dataclasses
import enum
from collections import deque
from datetime import UTC, date, datetime
from decimal import Decimal

import pydantic
import pytest

from runstate import RetryLater, step
from runstate.durable.history.upcast import Origin
from runstate.durable.state.changed_arguments import ChangedArguments, ChangeLog, Part
from tests.sdk.durable.scene import until


@dataclasses.dataclass
class Order:
    number: int = 17
    status: str = "new"
    lines: list = dataclasses.field(default_factory=list)


class Cabin(enum.Enum):
    FIRST = "first"


class Ticket(pydantic.BaseModel):
    cabin: Cabin
    price: Decimal = Decimal(0)
    orders: list[Order] = []


def watch(value):
    return ChangedArguments("change", {"value": Part(value)}, ChangeLog("job"))


def run_twice(scene, program):
    """Return the job's result, and what its program has returned in the first run and in a replay."""
    seen = []

    async def restart_once():
        seen.append(await program())
        if len(seen) == 1:
            raise RetryLater(0)

    return scene.run(restart_once, attempts=1), seen


def replayed(make, change):
    """Return an argument after a change, another after its replay, and the path of a change that was lost."""
    first, second = make(), make()
    live = watch(first)
    change(first)
    return first, second, watch(second).restore(live.describe())


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (list, lambda cart: cart.extend(["paper", {"ids": [2**63, 0.0004]}, (1, None)])),
        (lambda: [3, 1, 2], list.sort),
        (lambda: [3, 1, 2], lambda numbers: numbers.pop(0)),
        (lambda: [1, 0], lambda numbers: numbers.__setitem__(0, True)),
        (lambda: [Order(2), Order(1), date(2026, 3, 1)], list.reverse),
        (lambda: {"a": 1, "b": 2}, lambda cache: cache.update(a=cache.pop("a"))),
        (lambda: {1: "a", 2: "b"}, lambda cache: cache.update({3: cache.pop(1)})),
        (lambda: ({"rows": [{"amount": 1}]},), lambda args: args[0]["rows"][0].update(amount=2)),
        (Order, lambda order: order.lines.append("toner")),
        (lambda: [Order()], lambda orders: setattr(orders[0], "status", "paid")),
        (lambda: Ticket(cabin="first"), lambda ticket: setattr(ticket, "price", Decimal("0.10"))),
        (lambda: {1, 2}, lambda seen: seen.symmetric_difference_update({2, 3})),
        (
            dict,
            lambda days: days.update({(1, 2): date(2026, 3, 1), "at": datetime(2026, 3, 1, tzinfo=UTC), "id": b"\xff"}),
        ),
        (list, lambda tickets: tickets.append(Ticket(cabin="first", orders=[Order(lines=[{1}])]))),
    ],
    ids=[
        *("filled", "sorted", "shortened", "other type", "typed items", "reordered", "integer keys", "nested", "field"),
        *("dataclass", "model", "set", "built-in types", "new records"),
    ],
)
def test_a_replay_repeats_a_change(make, change):
    first, second, lost = replayed(make, change)
    assert (repr(second), lost) == (repr(first), None)


def test_a_sorted_list_keeps_the_objects_of_its_caller():
    def sort(value):
        value["rows"].sort(key=lambda row: row["amount"])

    def make():
        largest = {"amount": 9}
        return {"rows": [largest, {"amount": 1}], "largest": largest}

    _, second, _ = replayed(make, sort)
    assert second["rows"][1] is second["largest"]


def test_a_new_object_in_two_places_stays_one_object():
    _, second, _ = replayed(dict, lambda value: value.update(orders=[order := Order()], last=order))
    assert second["last"] is second["orders"][0]


@pytest.mark.parametrize(
    ("make", "change", "path"),
    [
        (Order, lambda order: setattr(order, "status", object()), "value.status"),
        (dict, lambda keys: keys.update(stripe=pydantic.SecretStr("sk")), "value['stripe']"),
        (deque, lambda seen: seen.append(1), "value"),
        (list, lambda cycle: (cycle.append(inner := []), inner.append(inner)), "value[0]"),
    ],
    ids=["new object", "secret", "deque", "cycle"],
)
def test_any_other_change_is_named(make, change, path):
    assert replayed(make, change)[2] == path


def test_a_step_that_only_reads_records_nothing():
    assert watch({"rows": [{"amount": 1}], "order": Order(), "seen": {1}}).describe() == {}


def test_a_job_gets_the_changes_of_finished_and_of_failed_steps(scene):
    @step(ignore=["cache"])
    def fill(cart, cache):
        scene.effects.append("fill")
        cache["client"] = object()
        cart.append("paper")

    @step
    async def add_toner(cart):
        cart.append("toner")
        raise LookupError("no ink")

    async def program():
        await asyncio.to_thread(fill, cart := [], {})
        try:
            await add_toner(cart)
        except LookupError:
            await scene.act(cart)
        return cart

    assert run_twice(scene, program) == (None, [["paper", "toner"]] * 2)
    assert scene.effects == ["fill", ["paper", "toner"]]


@step
async def pay(order):
    order.status = object()


def test_a_change_that_cannot_be_stored_fails_the_job_at_once(scene):
    async def program():
        await pay(Order())
        await scene.act("ship")

    assert "order.status has changed while step 'pay' ran" in scene.run(program)
    assert (scene.job.status().attempt, scene.effects) == (1, [])


def test_such_a_change_in_a_branch_fails_the_replay(scene):
    result, seen = run_twice(scene, lambda: asyncio.gather(pay(Order(1)), pay(Order(2))))
    assert ("order.status has changed while step 'pay' ran" in result, len(seen)) == (True, 1)


def test_a_job_of_an_earlier_format_may_make_such_a_change(scene, monkeypatch):
    monkeypatch.setattr(Origin, "may_lose_changes", True)
    assert run_twice(scene, lambda: pay(Order())) == (None, [None, None])


def test_parallel_branches_share_an_argument(scene):
    """Each step sees the changes of the branches before it, which their own code makes again in the replay."""

    @step
    async def count(order, totals, at):
        await until(lambda: len(order.lines) == at)
        totals["steps"] += 1

    async def program():
        order, totals = Order(), {"steps": 0, "branches": 0}

        async def branch(at):
            await count(order, totals, at)
            totals["branches"] += 1
            order.status = f"part {at}"
            order.lines.append(at)

        await asyncio.gather(*map(branch, range(3)))
        return order, totals

    expected = Order(17, "part 2", [0, 1, 2]), {"steps": 3, "branches": 3}
    assert run_twice(scene, program) == (None, [expected] * 2)
