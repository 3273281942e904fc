"""Scenarios of `once`, `emit`, `sleep` and `child`, whose results format 6 records as facts."""

from collections.abc import Callable

from agents import checks
from large_values import PADDING, digest
from models import meter
from modes import call, native
from scenario import HANG_SECONDS, PHASE, Scenario, act, client, effect, get, queue, stop, wait_stopped, wait_until

import runstate


def once(function: Callable, **options: object) -> Callable:
    made = client.once(native(function), **options)
    return lambda *args: call(made, made, *args)


async def quote(item: str) -> str:
    return effect(f"quote {item}")


async def catalog() -> str:
    return effect("print the catalog") + PADDING


async def expired_results() -> list:
    """The cluster has dropped both results before the replay."""
    return [await once(quote, ttl="10m")("a rug"), digest(await once(catalog, ttl="10m")())]


async def forgotten_result() -> list:
    """A replay that forgot it again would make the last call run."""
    made = client.once(native(quote), name="stock")
    seen = [await call(made, made, "a vase"), await call(made.forget, made.aforget, "a vase")]
    seen += [await call(made, made, "a vase"), await act("order the vase")]
    await stop()
    return [*seen, await call(made, made, "a vase")]


async def across_workers(label: str, *functions: Callable) -> list:
    """The replay finds each result in the history, and the next call finds it in the cluster."""
    first = [await each() for each in functions]
    await act(f"file {label}")
    await stop()
    return [first, [await each() for each in functions]]


async def held_handles() -> list:
    def holding(label: str, held: object) -> Callable:
        async def use_handle() -> list:
            return [effect(f"use {label}"), held is not None]

        return once(use_handle)

    held = {
        "a queue": checks,
        "a queue's method": checks.send,
        "a job": await call(checks.send, checks.asend, "held job"),
        "a meter": meter,
        "a client": client,
        "a context": runstate.context(),
        "plain values": {"customer": "Zoë 😀", "orders": (2**63, 1e-7)},
    }
    return await across_workers("the handles", *(holding(label, each) for label, each in held.items()))


class Shop:
    @client.once(key=lambda _, item: item)
    @native
    async def price(self, item: str) -> str:
        return effect(f"price of {item} in the {type(self).__name__}")


class Outlet(Shop):
    """It inherits the method, but not its results."""


async def inherited_method() -> list:
    prices = (lambda shop=shop: call(shop.price, shop.price, "a mat") for shop in (Shop(), Outlet()))
    return await across_workers("the prices", *prices)


async def events() -> list:
    """A second event would have another cursor."""
    return [await call(client.emit, client.aemit, "progress", {"to": "Zoë 😀"}) for _ in range(2)]


async def timers() -> None:
    """The second timer fires between the workers. A new one for either call would outlast the program."""
    await call(client.sleep, client.asleep, "nap", 1 if PHASE == "park" else "3d")
    await act("wake up")
    await call(client.sleep, client.asleep, "nap", "30m")


@queue("sleepers")
async def sleepers(_: str) -> str:
    await call(client.sleep, client.asleep, "doze", "30m")
    return effect("get up")


def wait_timers(name: str, count: int) -> None:
    def exist() -> bool:
        created = get("/events?types=timer.created")["events"]
        return sum(each["payload"].get("name", "").startswith(name) for each in created) == count

    wait_until(exist)


def park_sleeper(job: runstate.Job) -> None:
    wait_stopped(job)
    sleepers.send("until noon")
    wait_timers("doze", 1)


async def children() -> list:
    made = [client.child("notes", tags={"customer": "acme"}) for _ in range(2)]
    return [await call(each.run_id, each.arun_id) for each in made]


async def swapped_children() -> list:
    """Each call gets the other child in the replay, as parallel branches can."""
    made = [client.child("desk"), client.child("desk")]

    async def quote_in(child: runstate.Runstate, item: str) -> str:
        with runstate.use(child):
            return await once(quote, name="desk quote")(item)

    first, second = made if PHASE == "park" else reversed(made)
    return await across_workers("the desks", lambda: quote_in(first, "oak"), lambda: quote_in(second, "pine"))


SCENARIOS = {
    "expired once results": Scenario(expired_results),
    "forgotten once result": Scenario(pause=forgotten_result, in_step=False),
    "once with handles": Scenario(pause=held_handles, in_step=False, queue="agents"),
    "inherited once method": Scenario(pause=inherited_method),
    "events": Scenario(events),
    "timers": Scenario(pause=timers, in_step=False, park=lambda _: wait_timers("nap", 2)),
    "timer of a plain job": Scenario(
        in_step=False, park=park_sleeper, finish=lambda _: sleepers.send("until noon").result(HANG_SECONDS)
    ),
    "recorded children": Scenario(children),
    "swapped children": Scenario(pause=swapped_children, in_step=False),
}
