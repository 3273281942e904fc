"""What a durable job does about a model's error that its code never raised, and about a stream that it closes."""

import asyncio
import threading
from contextlib import aclosing, suppress

import httpx2
import pytest

from runstate import TaskFailedError, step
from runstate.durable.engine import gate, turns
from runstate.llm.adapters.recording import replay
from tests.sdk.durable.model_calls.test_model_calls import EVENTS, STREAMED, URL, World, refuse_connection, stream_of
from tests.sdk.durable.model_calls.test_model_calls import world as world
from tests.sdk.durable.scene import until


def in_turn(*responses):
    left = iter(responses)
    return lambda request: next(left)(request)


def answer(_):
    return stream_of(*EVENTS)


def status(code):
    return lambda _: httpx2.Response(code, json={})


def reading_quietly(world):
    """Return a function that reads like the AI SDK's `textStream`, which ends without raising."""

    async def read():
        text = ""
        with suppress(httpx2.TransportError):
            async for _, chunk in world.chunks(URL, STREAMED):
                text += "Hi" * (b"Hi" in chunk)
        return text

    return read


def job_warnings(caplog):
    return [each for each in caplog.messages if each.startswith("job ")]


@step
async def act():
    pass


# ---------------------------------------------------------------------- hidden errors


@pytest.mark.parametrize(
    "failure",
    [
        *map(status, [503, 408, 400]),
        refuse_connection,
        lambda _: stream_of(httpx2.ReadError("")),
        lambda _: stream_of(),
    ],
    ids=["503", "408", "400", "no connection", "broken stream", "early end"],
)
def test_a_hidden_failure_is_retried(world, caplog, failure):
    world.connect(in_turn(failure, answer), rpm=100)
    assert world.run(reading_quietly(world)) == "Hi"
    assert "its handler returned although its last call of model 'gpt-4o' had failed" in caplog.text


def test_a_step_does_not_record_the_answer_of_a_hidden_outage(world):
    async def program():
        text = await step(reading_quietly(world), attempts=2, backoff=0)()
        await act()
        return text

    world.connect(in_turn(status(503), answer), rpm=100)
    assert world.run(program, attempts=1) == "Hi"


@pytest.mark.parametrize("code", [503, 400])
@pytest.mark.parametrize(("handling", "result"), [("fallback", "Hi"), ("step", None)])
def test_a_handled_error_fails_no_attempt(world, caplog, code, handling, result):
    read = reading_quietly(world)

    async def program():
        await read()
        return await (read() if handling == "fallback" else act())

    world.connect(in_turn(status(code), answer), rpm=100)
    assert world.run(program, attempts=1) == result
    assert "although" not in caplog.text


# ---------------------------------------------------------------------- closed streams


def connect_long_answer(world, **options):
    """The provider sends one piece, and the other hundred once the returned event is set."""
    resumed = threading.Event()
    world.connect(lambda _: stream_of(EVENTS[0], resumed, *[EVENTS[0]] * 100, *EVENTS[1:]), rpm=100, **options)
    return resumed


def test_closing_a_stream_stops_the_provider(world, caplog):
    async def program():
        async with aclosing(world.chunks(URL, STREAMED)) as chunks:
            await anext(chunks)
        resumed.set()
        await act()

    resumed = connect_long_answer(world, budget="5")
    world.run_twice(program, attempts=1, keep_history="1d")
    call, _ = world.job.steps(content=True)
    assert (world.sent, call.state) == (1, "failed")
    assert call.content.text.count("Hi") <= 2
    assert float(call.cost) == float(world.spent()) > 0
    assert not [each for each in job_warnings(caplog) if "replayed" not in each]


def test_a_stream_that_is_closed_handles_the_error_before_it(world):
    async def program():
        await reading_quietly(world)()
        async with aclosing(world.chunks(URL, STREAMED)) as chunks:
            await anext(chunks)
        threading.Timer(0.1, resumed.set).start()

    resumed = threading.Event()
    world.connect(in_turn(status(503), lambda _: stream_of(EVENTS[0], resumed, *EVENTS)), rpm=100)
    world.run(program, attempts=1)
    assert world.sent == 2


def test_a_replay_that_reads_beyond_a_closed_stream_fails(world, monkeypatch):
    async def program():
        async with aclosing(world.chunks(URL, STREAMED)) as chunks:
            async for _ in chunks:
                if not resumed.is_set():  # a Stop button, which no step has recorded
                    break
        resumed.set()
        await act()

    monkeypatch.setattr(turns, "TIMEOUT_MARGIN_SECONDS", 0)
    resumed = connect_long_answer(world)
    with pytest.raises(TaskFailedError, match="read them inside a step"):
        world.run_twice(program, attempts=1)


def test_a_timeout_that_closed_a_silent_stream_fires_again_in_a_replay(client, name):
    world = World(client, name, blocking=False)

    async def program():
        async with world.http.stream("POST", URL, json=STREAMED) as response:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(response.aread(), 0.2)
        await act()
        resumed.set()

    resumed = connect_long_answer(world)
    world.run_twice(program, attempts=1)
    assert world.sent == 1


# ---------------------------------------------------------------------- unread streams


@pytest.fixture
def short_patience(monkeypatch):
    monkeypatch.setattr(gate, "UNREAD_SECONDS", 0.02)
    monkeypatch.setattr(replay, "UNREAD_SECONDS", 0.02)


def test_warns_of_a_step_inside_the_loop_of_a_stream(world, caplog, short_patience):
    class Warned:
        def wait(self, _):
            asyncio.run(until(lambda: "nothing reads that stream" in caplog.text))
            return True

    async def program():
        async for _ in world.chunks(URL, STREAMED):
            await act()

    world.connect(lambda _: stream_of(EVENTS[0], EVENTS[0], Warned(), *EVENTS[1:]), rpm=100)
    world.run(program)
    assert len(job_warnings(caplog)) == 1


def test_a_step_beside_a_branch_that_reads_a_stream_is_quiet(client, name, caplog, short_patience):
    world = World(client, name, blocking=False)

    async def program():
        chunks = world.chunks(URL, STREAMED)
        await anext(chunks)
        acting = asyncio.ensure_future(act())
        asyncio.get_running_loop().call_later(0.2, resumed.set)
        async for _ in chunks:
            pass
        await acting

    resumed = connect_long_answer(world)
    world.run(program)
    assert not job_warnings(caplog)
