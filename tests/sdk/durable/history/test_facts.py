"""A replay gets the same events, `once` results, timers and child runs, and its messages keep their recipients."""

import asyncio
import itertools
import runpy
from contextlib import suppress
from decimal import Decimal
from unittest.mock import AsyncMock

import httpx2
import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import RetryLater, areceive, step
from runstate.durable.history.upcast import Origin
from runstate.runs import timing
from tests.sdk.durable.other_jobs.test_child_runs import get, wait_for_pause
from tests.sdk.durable.scene import define
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("short_timers")


@pytest.fixture
def quote(client):
    """A `once` function whose result expires at once. It returns 100 and then 900."""
    prices = itertools.count(100, 800)

    async def price() -> Decimal:
        return Decimal(next(prices))

    return client.once(price, ttl=0)


def emitted(client):
    client.emit("end")
    events = client.events(types=["progress", "end"], after="start")
    return [each.data for each in itertools.takewhile(lambda event: event.type != "end", events)]


@pytest.mark.parametrize("place", ["handler", "step"])
def test_a_replay_adds_only_the_events_that_are_new(scene, place):
    order = {"order": 2**63 - 1}

    async def program():
        if not scene.again:  # as if it reported its progress by the clock
            await scene.client.aemit("progress", {"seconds": 1})
        await scene.client.aemit("progress", order)
        await areceive("ok")
        await scene.client.aemit("progress", order)

    assert scene.restart(step(program) if place == "step" else program, approve=True) is None
    assert emitted(scene.client) == [{"seconds": 1}, order, order]


def test_a_synchronous_handler_repeats_neither_its_event_nor_its_once_call(scene):
    quote = scene.client.once(lambda: next(prices), name="quote", ttl=0)
    prices = itertools.count(100, 800)

    def handle(_):
        scene.client.emit("progress")
        return [quote(), runstate.receive("ok")]

    scene.job = define(scene.client, scene.name, handle).send(1)
    scene.pause()
    scene.job.send("ok", True)
    assert (scene.finish(), emitted(scene.client)) == ([100, True], [{}])


@pytest.mark.parametrize("stack", ["alone", "outermost", "innermost"])
def test_a_replay_gets_the_result_of_once_that_has_expired(scene, quote, stack):
    limit = scene.client.limit(scene.name, max=100, per="minute")
    if stack == "outermost":
        quote = scene.client.once(limit(quote.__wrapped__), ttl=0)
    elif stack == "innermost":
        quote = limit(quote)

    async def program():
        approved = await quote()
        await areceive("ok")
        return [repr(approved), repr(await quote())]

    assert scene.restart(program, approve=True) == ["Decimal('100')", "Decimal('900')"]


@pytest.mark.parametrize(("folder", "price"), [("v2", "100"), ("v1", "900")], ids=["moved", "edited"])
def test_a_replay_gets_the_result_of_once_after_a_deploy(scene, tmp_path, folder, price):
    def deployed(folder, price):
        (file := tmp_path / folder / "prices.py").parent.mkdir(exist_ok=True)
        file.write_text(f"async def quote():\n    CALLS.append(1)\n    return {price}\n")
        return scene.client.once(runpy.run_path(str(file), {"CALLS": calls})["quote"], ttl=0)

    calls = []
    quotes = [deployed("v1", "100"), deployed(folder, price)]

    async def program():
        approved = await quotes[scene.again]()
        await areceive("ok")
        return approved

    assert (scene.restart(program, approve=True), calls) == (100, [1])


def test_a_result_of_once_that_no_record_has_followed_is_read_again(scene, quote):
    async def program():
        price = await quote()
        await scene.client.aemit("progress")
        if price == 100:
            raise RetryLater(0)
        return int(price)

    assert scene.run(program) == 900
    assert emitted(scene.client) == [{}]


def test_a_replay_does_not_forget_a_result_again(scene):
    prices = itertools.count(100, 800)
    quote = scene.client.once(lambda: next(prices), name="quote")

    async def program():
        await quote.aforget()
        approved = quote()
        await areceive("ok")
        return [approved, quote()]

    assert scene.restart(program, approve=True) == [100, 100]


def test_results_of_once_stay_with_their_runs_in_any_order(scene):
    async def customer():
        return runstate.context().run.key

    whose = scene.client.once(customer, ttl=0)

    async def program():
        found = {}
        for key in sorted(["acme", "globex"], reverse=scene.again):
            with runstate.use(scene.client.child(key=key)):
                found[key] = await whose()
        await areceive("ok")
        return found

    assert scene.restart(program, approve=True) == {"acme": "acme", "globex": "globex"}


def test_a_step_without_records_costs_no_notes(scene, quote):
    async def work():
        with runstate.use(scene.client.child("part")):
            await scene.client.aemit("progress", {"price": int(await quote())})
            await scene.client.asleep("nap", 0)

    scene.start(lambda: asyncio.gather(step(work)(), areceive("ok")))
    scene.pause()
    assert "note" not in {each["kind"] for each in get(scene.client, f"/tasks/{scene.job.id}/steps")["records"]}


@pytest.mark.parametrize("place", ["handler", "step"])
def test_a_replay_returns_to_its_child_runs(scene, place):
    buy = scene.client.once(lambda: scene.effects.append("bought"), name="buy")

    async def program():
        parts = [scene.client.child("research", tags={"phase": "research"}) for _ in range(2)]
        with runstate.use(parts[0]):
            buy()
            await areceive("ok")
            buy()
        return len({await part.arun_id() for part in parts})

    assert scene.restart(step(program) if place == "step" else program, approve=True) == 2
    assert scene.effects == ["bought", "|"]
    assert len(get(scene.client, "/scopes", parentId=scene.client.run_id())["scopes"]) == 2


def test_a_replay_passes_through_a_child_run_that_it_has_finished(scene, quote):
    async def program():
        with runstate.use(scene.client.child("research")) as part:
            price = await quote()
            await part.aemit("progress")
            await part.asleep("nap", 0)
            await part.afinish()
        await areceive("ok")
        return int(price)

    assert scene.restart(program, approve=True, attempts=1) == 100


@pytest.mark.parametrize("place", ["handler", "step"])
def test_branches_that_swap_their_children_repeat_nothing(scene, place):
    async def pay(name: str) -> None:
        scene.effects.append(name)

    buy = scene.client.once(scene.client.limit(scene.name, max=100, per="minute")(pay))

    async def work(name):
        with runstate.use(scene.client.child("item")):
            await buy(name)
            await buy("a bag")
            if place == "handler":
                await scene.client.aemit("progress", {"name": name})
        if scene.first_time(name):
            raise ConnectionError("the shop is down")
        return name

    async def branch(name, part):
        with runstate.use(part):
            return await (step(work) if place == "step" else work)(name)

    async def program():
        parts = [scene.client.child("part") for _ in range(2)]
        if not scene.first_time("pass"):  # as if the second branch had come first
            parts.reverse()
        results = await asyncio.gather(*map(branch, "ab", parts), return_exceptions=True)
        if errors := [each for each in results if isinstance(each, Exception)]:
            raise errors[0]
        return results

    assert scene.run(program) == ["a", "b"]
    assert sorted(scene.effects) == ["a", "a bag", "a bag", "b"]
    assert len(emitted(scene.client)) == (2 if place == "handler" else 0)


def test_a_gather_keeps_its_jobs_if_a_replay_swaps_its_child(scene, agents):
    async def lead():
        parts = [scene.client.child("part") for _ in range(2)]
        with runstate.use(parts[scene.first_time("pass")]):
            return await agents.queue.agather(["slow"])

    scene.start(lead, pause_after=0)
    with serving(scene.client):
        wait_for_pause(scene, agents)
        agents.released.add("slow")
        assert scene.job.result(HANG_SECONDS) == ["slow"]
    assert agents.started == ["slow"]


def test_a_retry_from_the_start_gets_a_new_child_run(scene):
    async def program():
        scene.effects.append(await scene.client.child("research").arun_id())
        raise RuntimeError("a bug")

    scene.run(program, attempts=2)
    scene.job.retry(from_step=0)
    scene.finish()
    first, second, third, fourth = scene.effects
    assert first == second != third == fourth


def test_a_paused_lead_rejoins_the_gather_in_its_child_run_without_a_marker(scene, agents):
    async def lead():
        with runstate.use(scene.client.child("research")):
            return await agents.queue.agather(["slow"])

    scene.start(lead, pause_after=0)
    with serving(scene.client):
        wait_for_pause(scene, agents)
        agents.released.add("slow")
        assert scene.job.result(HANG_SECONDS) == ["slow"]
    assert agents.started == ["slow"]
    assert "replay marker" not in {each["name"] for each in get(scene.client, "/scopes")["scopes"]}


@pytest.mark.parametrize(("kind", "count"), [("plain", 4), ("durable", 4), ("older", 1)])
def test_each_sleep_of_each_job_has_a_timer_that_its_next_attempt_finds(scene, monkeypatch, kind, count):
    monkeypatch.setattr(Origin, "lacks_facts", kind == "older")
    monkeypatch.setattr(timing, "arm", arm := AsyncMock(wraps=timing.arm))

    def handle(customer):
        for _ in range(2):
            scene.client.sleep("n" * 256, 0)
        if scene.first_time(customer):
            raise ConnectionError("the database is down")

    queue = scene.client.queue(scene.name, handle, durable=kind != "plain", backoff=0)
    with serving(scene.client):
        for customer in ["acme", "globex"]:
            queue.send(customer).result(HANG_SECONDS)
    assert len({call.args[2] for call in arm.call_args_list}) == count
    assert {"temporary" in call.args[3] for call in arm.call_args_list} == {kind != "older"}


@pytest.mark.parametrize("verb", ["asend", "aoffer"])
def test_equal_messages_keep_their_recipients_if_a_replay_changes_their_order(scene, verb):
    readers = define(scene.client, f"{scene.name} readers", lambda _: runstate.receive("news"))
    jobs = [readers.send(each) for each in ["acme", "globex"]]

    async def program():
        sends = [getattr(readers.job(job.id), verb) for job in jobs]
        if scene.first_time("pass"):
            await sends[0]("news", "hello")
            raise RetryLater(0)
        await asyncio.gather(*(send("news", "hello") for send in reversed(sends)))

    assert scene.run(program) is None
    assert [len(get(scene.client, f"/tasks/{job.id}/steps")["messages"]) for job in jobs] == [1, 1]


@pytest.mark.parametrize("place", ["handler", "step", "older job"])
@pytest.mark.parametrize("what", ["/images/generations", "/audio/speech", "/rerank", "meter.endpoint"])
def test_a_paid_call_that_cannot_be_recorded_needs_a_step(scene, monkeypatch, what, place):
    monkeypatch.setattr(Origin, "has_bare_meter_calls", place == "older job")
    meter = runstate.llm.Meter(f"{scene.name} media", rpm=100, runstate=scene.client)
    provider = httpx2.MockTransport(lambda _: httpx2.Response(200, json={}))

    async def pay():
        with suppress(runstate.ConfigError):  # as a framework does
            if what == "meter.endpoint":
                async with meter.endpoint("http://provider.test", transport=provider):
                    pass
            else:
                await meter.async_client(transport=provider).post(f"http://provider.test/v1{what}", json={})
            scene.effects.append("paid")

    result = scene.run(step(pay) if place == "step" else pay)
    assert (f"{what}, so each replay would pay again" in str(result)) == (place == "handler")
    assert (scene.effects, scene.job.status().attempt) == (["paid"] * (place != "handler"), 1)
