"""Merging the requests of stacked decorators changes no result, error, event or final state."""

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

import runstate
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate._core.runtime.loop import run_sync
from runstate.limits.calls import wrapper
from tests.sdk.limits.stacks.support import (
    FOUR,
    KEY_LEASE_SECONDS,
    SLOT_LEASE_SECONDS,
    World,
    record_writes,
    world,
)

pytestmark = pytest.mark.slow

VARYING = re.compile(r"[a-z]{3}_[0-9a-f]{20}|\d{4}-\d\d-\d\dT[\d:.]+Z|0x[0-9a-f]+")
SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def outcome(w: World, topic="acme"):
    try:
        return w.call(topic)
    except BaseException as error:
        return type(error).__name__, str(error), type(error.__cause__).__name__


def raising(error):
    def body(_):
        raise error

    return body


@scenario
def success_then_known_result(w):
    return outcome(w), outcome(w)


@scenario
def exceptions_until_the_key_fails(w):
    def body(_):
        if {"budget", "budget-hold"} & set(w.order):
            runstate.report_cost(0.25)
        raise ValueError("busy")

    w.body = body
    return outcome(w), outcome(w), outcome(w)


@scenario
def failing_cost(w):
    w.cost = raising(KeyError("usd"))
    return outcome(w)


@scenario
def unstorable_result(w):
    w.body = lambda _: {1j}
    return outcome(w), outcome(w)


@scenario
def refused_money_uses_no_attempt(w):
    with w.rival.budget("x", reserve=9.90) as block:
        block.report_cost(0)
        refused = outcome(w), outcome(w)
    return refused, outcome(w)


@scenario
def slots_time_out(w):
    with w.rival.slots("x"):
        return outcome(w), outcome(w)


@scenario
def slots_after_a_wait(w):
    with ThreadPoolExecutor() as pool:
        with w.rival.slots("x"):
            calling = pool.submit(outcome, w)
            eventually(lambda: calling.done() or w.scope.pool("x").status()["waiting"], what="a wait")
            while_waiting = w.state()
        return while_waiting, calling.result()


@scenario
def interrupted(w):
    async def cancel():
        asyncio.current_task().cancel()
        await asyncio.sleep(600)

    w.body = raising(KeyboardInterrupt()) if w.kind == "sync" else lambda _: cancel()
    interruption = outcome(w)
    w.server.advance(2)
    w.body = lambda _: "again"
    return interruption, outcome(w)


def losing(w, seconds):
    def body(_):
        w.server.advance(seconds)
        lost = runstate.context().signal.is_set()
        return asyncio.sleep(600) if lost and w.kind == "async" else "late"

    w.body = body
    return outcome(w)


@scenario
def lost_key(w):
    return losing(w, KEY_LEASE_SECONDS + 5)


@scenario
def lost_key_and_slots(w):
    return losing(w, SLOT_LEASE_SECONDS + 5)


@scenario
def key_expires_unnoticed(w):
    """The loss shows only in the response to the end."""

    def body(_):
        w.server._host.request("advance", server=w.server._number, seconds=KEY_LEASE_SECONDS + 5)
        return "late"

    w.body = body
    return outcome(w)


@scenario
def deleted_resources(w):
    for kind in ("allowances", "permits", "budgets"):
        space = w.rival._space
        found = run_sync(space.request("PUT", f"/{kind}/by-name/x", {})).body
        run_sync(space.request("DELETE", f"/{kind}/{found['id']}"))
    outcomes = outcome(w), outcome(w, "other")
    w.rival = w.server.client(worker="bob")
    w.rival.setup(limits={"x": {"max": 50, "per": "day"}}, slots={"x": {"max": 1}}, budgets={"x": {"limit": 10}})
    w.scope = w.rival.scope(w.rival.run_id())
    return outcomes


@scenario
def ended_run(w):
    w.scope.cancel()
    return outcome(w)


@scenario
def stream(w):
    w.body = lambda _: (page for page in range(3))
    pages = outcome(w)
    return pages if isinstance(pages, tuple) else (w.state(), list(pages))


def observe(order, kind, name):
    times_out = name in ("slots_time_out", "refused_money_uses_no_attempt")
    with world(order, kind, timeout=0.05 if times_out else BEFORE_EXPIRY_SECONDS) as w:
        result = SCENARIOS[name](w)
        state = w.state()
        page = w.rival.events.list(limit=500)["events"]
        # Whether a waiter expires or leaves at its timeout is a race.
        events = [(each["type"], each["payload"]) for each in page if not (times_out and "waiter." in each["type"])]
        return [VARYING.sub("", repr(each)) for each in (result, w.seen, state, *events)]


FAST = [(FOUR, "sync"), (FOUR[::-1], "async")]
ORDERS = [
    # In these four orders, each decorator takes each position and directly wraps each other decorator.
    FOUR,
    FOUR[::-1],
    ("limit", "budget", "once", "slots"),
    ("slots", "once", "budget", "limit"),
    ("once", "limit"),
    ("slots", "once"),
    ("limit", "budget"),
    ("once", "limit-cost", "slots", "budget-hold"),
    ("budget-hold", "slots", "limit-cost", "once"),
    ("budget", "once", "limit", "budget"),
]


def cases():
    for index, order in enumerate(ORDERS):
        for kind in ("sync", "async") if order in (FOUR, FOUR[::-1]) else [("sync", "async")[index % 2]]:
            marks = () if (order, kind) in FAST else pytest.mark.slow
            yield pytest.param(order, kind, marks=marks, id=f"{'+'.join(order)}-{kind}")


@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.parametrize(("order", "kind"), list(cases()))
def test_merging_changes_nothing(order, kind, name, monkeypatch):
    merged = observe(order, kind, name)
    monkeypatch.setattr(wrapper, "LAYERS_MAX", 1)
    writes = record_writes(monkeypatch)
    assert merged == observe(order, kind, name)
    assert not [write for write in writes if write.startswith("calls/")]
