"""The readers of a process share a poll, and none of them can harm the others."""

import asyncio
import threading

import pytest

import runstate
from runstate import ConfigError, CursorExpiredError, NotFoundError
from runstate._core.runtime.loop import run_sync
from runstate.streams import subscriptions
from tests.sdk.durable.scene import define, until, wait_for
from tests.sdk.streams.chat import page_of
from tests.sdk.support.workers import serving


@pytest.fixture
def talker(chat):
    """A running job, with the function that writes to its part."""

    async def program():
        with runstate.part("answer") as write:
            chat.write = write
            write("Hi")
            await until(chat.resumed.is_set)

    chat.start(program)
    with serving(chat.client):
        next(chat.job.stream())
        yield chat
        chat.resumed.set()


def test_async_readers_share_polls_of_a_limited_size(talker, monkeypatch):
    async def read():
        pieces = []
        async for piece in talker.job.astream():
            pieces.append(piece)
            arrived.append(1)
        return page_of(pieces)

    async def main():
        readers = asyncio.gather(*(read() for _ in range(25)))
        await until(lambda: len(arrived) == 25)
        polls = len(subscriptions._polls)
        talker.write(" there")
        talker.resumed.set()
        return polls, await readers

    arrived = []
    monkeypatch.setattr(subscriptions, "READERS_MAX", 10)
    assert asyncio.run(main()) == (3, [["Hi there"]] * 25)
    wait_for(lambda: not subscriptions._polls)


def test_reader_can_stop_after_what_is_stored(talker):
    async def read():
        return [piece async for piece in talker.job.astream(wait=False)]

    [piece] = talker.job.stream(wait=False)
    assert (piece.text, asyncio.run(read())) == ("Hi", [piece])
    assert list(talker.job.stream(after=piece.cursor, wait=False)) == []


def test_slow_reader_holds_few_pages_and_misses_nothing(talker):
    fast = talker.job.stream()
    pieces = [next(fast)]
    with run_sync(talker.job._subscribe(None, ())) as slow:
        for n in range(6):
            talker.write(f" {n}")
            pieces.append(next(fast))
        assert len(slow._pages) == 2
        talker.resumed.set()
        pages = [slow.next_page()]
        while "state" not in pages[-1]:
            pages.append(slow.next_page())
    assert ["".join(each["text"] for page in pages for each in page["pieces"])] == page_of(pieces) == ["Hi 0 1 2 3 4 5"]


def test_wake_without_a_page_does_not_end_the_stream(talker, monkeypatch):
    monkeypatch.setattr(subscriptions, "wait_blocking", lambda signal, _: signal.wait(0.001))
    talker.resumed.set()
    assert page_of(talker.job.stream()) == ["Hi"]


def test_wrong_cursor_or_queue_fails_only_its_own_reader(talker):
    other = talker.job.stream()
    next(other)
    with pytest.raises(ConfigError, match="after: must be the cursor"):
        talker.job.stream(after="\ud800" * 2_000)
    with pytest.raises(CursorExpiredError, match="read the stream from its start"):
        next(talker.job.stream(after="0-0-1"))
    with pytest.raises(NotFoundError, match="belongs to queue"):
        next(talker.client.queue("other").job(talker.job.id).stream())
    talker.write("!")
    assert next(other).text == "!"


def test_closing_a_reader_ends_its_poll_but_not_the_job(talker):
    pieces = talker.queue.job(talker.job.id).stream(after="")
    next(pieces)
    pieces.close()
    wait_for(lambda: not subscriptions._polls)
    assert talker.job.status().state == "running"


def test_handler_stops_reading_when_its_job_is_cancelled(client, name):
    def relay(_):
        try:
            list(client.queue(f"{name} unserved").send(1).stream())
        except runstate.LeaseLostError:
            stopped.set()

    stopped = threading.Event()
    job = define(client, name, relay, durable=False, replay_timeout=None).send(1)
    with serving(client):
        wait_for(lambda: subscriptions._polls)
        job.cancel()
        wait_for(stopped.is_set)
