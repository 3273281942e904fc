"""`slots` and `budget` cover a generator or stream until it ends."""

import asyncio
import csv
import inspect
import io
import pickle  # noqa: TID251
import sqlite3
import subprocess
import sys
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from functools import partial, wraps

import httpx
import pydantic
import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS
from runstate import ConfigError, LeaseLostError, TimeoutError, context, report_cost
from tests.sdk.limits.capacity.support import held, money, taken, until_released
from tests.sdk.limits.capacity.support import rs as rs


def costs():
    yield 0.1
    yield 0.2


async def acosts():
    yield 0.1
    yield 0.2


class Stream:
    """Shaped like the stream of the openai package."""

    model = "small"
    closed = False

    def __init__(self):
        self._items = costs()

    def __iter__(self):
        yield from self._items

    def __enter__(self):
        return self

    def __exit__(self, *outcome):
        self.close()

    def close(self):
        self.closed = True


class AsyncStream:
    closed = False

    def __init__(self):
        self._items = iter([0.1, 0.2])

    def __aiter__(self):
        return self

    async def __anext__(self):
        for item in self._items:
            return item
        raise StopAsyncIteration

    async def __aenter__(self):
        return self

    async def __aexit__(self, *outcome):
        await self.close()

    async def close(self):
        self.closed = True


async def open_stream():
    return AsyncStream()


def plain(function):
    return wraps(function)(lambda: function())


def covered(rs, function, cost=sum):
    return rs.budget("x", reserve=1, cost=cost)(rs.slots("x", timeout=BEFORE_EXPIRY_SECONDS)(rs.limit("x")(function)))


def lose_lease(rs):
    (lease,) = rs._space.session.leases._renewing
    lease.lose(LeaseLostError("taken over"))


@pytest.mark.parametrize("function", [costs, lambda: costs(), Stream])
def test_stream_is_covered_until_exhausted(rs, function):
    stream = covered(rs, function)()
    assert [(held(rs), money(rs), context()) for _ in stream] == [(1, ("0.00", "1.00"), None)] * 2
    assert (held(rs), money(rs), taken(rs)) == (0, ("0.30", "0.00"), 1)


@pytest.mark.parametrize("function", [acosts, plain(acosts), open_stream, plain(open_stream)])
def test_async_stream_is_covered_until_exhausted(rs, function):
    async def main():
        stream = covered(rs, function)()
        stream = await stream if inspect.iscoroutine(stream) else stream
        assert [(held(rs), money(rs), context()) async for _ in stream] == [(1, ("0.00", "1.00"), None)] * 2
        assert (held(rs), money(rs), taken(rs)) == (0, ("0.30", "0.00"), 1)

    asyncio.run(main())


def test_abandoned_stream_is_charged_its_reservation(rs):
    ask = covered(rs, Stream)
    stream = ask()
    assert (isinstance(stream, Stream), stream.model, next(stream)) == (True, "small", 0.1)
    stream.close()
    assert (stream.closed, held(rs), money(rs)) == (True, 0, ("1.00", "0.00"))
    with ask() as stream:
        next(stream)
    assert (stream.closed, held(rs), money(rs)) == (True, 0, ("2.00", "0.00"))
    for function in (Stream, costs):
        next(covered(rs, function)())
        covered(rs, function)()
    until_released(rs)
    assert money(rs)[0] == "6.00"


def test_abandoned_async_stream_is_charged_its_reservation(rs):
    async def main():
        ask = covered(rs, open_stream)
        stream = await ask()
        await stream.close()
        assert (stream.closed, held(rs), money(rs)) == (True, 0, ("1.00", "0.00"))
        async with await ask() as stream:
            await anext(stream)
        assert (stream.closed, held(rs), money(rs)) == (True, 0, ("2.00", "0.00"))
        await ask()

    asyncio.run(main())
    until_released(rs)
    assert money(rs)[0] == "3.00"


@pytest.mark.parametrize("returned", [False, True])
def test_generator_keeps_its_protocol_and_context(rs, returned):
    def echo():
        try:
            with suppress(KeyError):
                yield (yield context())
            yield "caught"
            return "done"
        finally:
            report_cost(2)

    wrapped = rs.budget("x", reserve=1)(rs.slots("x")((lambda: echo()) if returned else echo))
    generator = wrapped()
    assert (inspect.isgeneratorfunction(wrapped), held(rs)) == (not returned, returned)
    assert next(generator).run.id == rs.run_id()
    with pytest.raises(ConfigError, match="no call"):
        report_cost(1)
    assert (generator.send("a"), generator.throw(KeyError())) == ("a", "caught")
    with pytest.raises(StopIteration, match="done"):
        next(generator)
    next(wrapped())  # dropped, and reports in its `finally`
    until_released(rs)
    assert money(rs)[0] == "4.00"


@pytest.mark.parametrize("returned", [False, True])
def test_async_generator_keeps_its_protocol_and_context(rs, returned, caplog):
    async def echo():
        try:
            with suppress(KeyError):
                yield (yield context())
            yield "caught"
        finally:
            await asyncio.sleep(0)
            report_cost(2)

    wrapped = rs.budget("x", reserve=1)(rs.slots("x")(plain(echo) if returned else echo))
    kept = []

    async def main():
        generator = wrapped()
        assert ((await anext(generator)).run.id, context()) == (rs.run_id(), None)
        assert (await generator.asend("a"), await generator.athrow(KeyError())) == ("a", "caught")
        await generator.aclose()
        assert (held(rs), money(rs)) == (0, ("2.00", "0.00"))
        await anext(wrapped())
        await asyncio.to_thread(until_released, rs)
        assert money(rs)[0] == "4.00"
        if not returned:  # left for the loop's shutdown
            kept.append(wrapped())
            await anext(kept[0])

    asyncio.run(main())
    assert (held(rs), money(rs), caplog.text) == (0, ("4.00" if returned else "6.00", "0.00"), "")


def test_failed_or_rejected_generator_is_charged_what_it_reported(rs):
    @rs.budget("x", reserve=1)
    @rs.slots("x", timeout=0)
    def broken():
        report_cost(0.1)
        yield
        raise LookupError

    with pytest.raises(LookupError):
        list(broken())
    with rs.slots("x"), pytest.raises(TimeoutError):
        list(broken())
    assert (held(rs), money(rs)) == (0, ("0.10", "0.00"))


def test_lost_lease_closes_the_stream_and_is_raised(rs):
    stream = covered(rs, Stream)()
    next(stream)
    lose_lease(rs)
    with pytest.raises(LeaseLostError):
        next(stream)
    assert (stream.closed, money(rs)) == (True, ("1.00", "0.00"))


def test_lost_lease_cancels_an_async_generator(rs):
    async def stuck():
        yield 1
        lose_lease(rs)
        await asyncio.Event().wait()

    async def main():
        with pytest.raises(LeaseLostError):
            [item async for item in covered(rs, stuck)()]

    asyncio.run(main())
    assert money(rs) == ("1.00", "0.00")


def test_context_manager_is_covered_until_it_exits(rs):
    @contextmanager
    def manager():
        yield Stream()

    @asynccontextmanager
    async def amanager():
        yield AsyncStream()

    with covered(rs, manager)() as stream:
        assert (list(stream), held(rs)) == ([0.1, 0.2], 1)
    with covered(rs, manager, cost=lambda stream: len(stream.model))() as stream:
        pass
    with covered(rs, manager)() as stream:
        next(stream)
    assert (held(rs), money(rs)) == (0, ("6.30", "0.00"))
    ask = covered(rs, amanager)

    async def read():
        async with ask() as stream:
            return [item async for item in stream]

    async def main():
        assert await asyncio.gather(read(), read()) == [[0.1, 0.2]] * 2

    asyncio.run(main())
    assert (held(rs), money(rs)) == (0, ("6.90", "0.00"))


def test_ordinary_results_are_returned_untouched(rs):
    class Page(pydantic.BaseModel):
        async def __aiter__(self):
            yield 1

    with closing(sqlite3.connect(":memory:")) as database, httpx.Client() as client:
        for value in ([1], Page(), io.StringIO(), httpx.Response(200), database, database.cursor(), client, Stream):
            assert rs.slots("x", lambda value: value)(value) is value
            assert held(rs) == 0


def test_plain_iterators_and_clients_are_not_streams(rs):
    class Batches(list):
        def __next__(self):
            return self.pop()

    class StreamingClient(closing):
        def get(self): ...

    for value in (iter([1]), zip("a", "b", strict=True), csv.DictReader(["a"]), Batches(), StreamingClient(None)):
        assert rs.slots("x", lambda value: value)(value) is value
        assert held(rs) == 0


def test_once_and_queue_reject_generators(rs):
    for verb in (rs.once(), rs.queue("q")):
        for function in (costs, acosts, partial(costs), rs.slots("x", costs)):
            with pytest.raises(ConfigError, match=r"generator function.*in a list"):
                verb(function)
    with pytest.raises(ConfigError, match=r"unfinished generator.*in a list"):
        rs.once(lambda: costs(), name="costs")()


@pytest.mark.slow
def test_stream_that_is_open_at_exit_is_charged_and_released(rs):
    program = "import pickle, sys; rs = pickle.load(sys.stdin.buffer); "
    program += f"from runstate._core.runtime import loop; loop.EXIT_SECONDS = {HANG_SECONDS}; "
    program += "stream = rs.budget('x', reserve=1)(rs.slots('x', lambda: (yield)))(); next(stream)"
    done = subprocess.run(
        [sys.executable, "-c", program], input=pickle.dumps(rs), capture_output=True, check=True, timeout=HANG_SECONDS
    )
    assert (done.stderr, held(rs), money(rs)) == (b"", 0, ("1.00", "0.00"))
