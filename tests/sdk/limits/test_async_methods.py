"""A plain function that declares an async result waits without blocking the loop. An undeclared one is refused."""

import asyncio
import functools
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, context, report_cost
from tests.sdk.limits.capacity.support import held, money, taken
from tests.sdk.limits.capacity.support import rs as rs


async def double(number):
    await asyncio.sleep(0)
    return 2 * number


def checked(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        if not args:
            raise TypeError
        return function(*args, **kwargs)

    return wrapper


def blocking(function):
    @functools.wraps(function)
    def wrapper(*args):
        return asyncio.run(function(*args))

    return wrapper


class Client:
    @checked
    async def create(self, number):
        return await double(number)

    async def __call__(self, number):
        return await double(number)


class CheckedClient:
    __call__ = Client.create


def annotated(number) -> Awaitable[int]:
    return double(number)


CLIENT = Client()
DISGUISED = {
    "method": CLIENT.create,
    "partial": functools.partial(CLIENT.create),
    "partial of an object": functools.partial(CLIENT),
    "object": CheckedClient(),
    "two decorators": checked(checked(double)),
    "annotated": annotated,
}


def stacked(rs, function):
    limited = rs.slots("x", timeout=HANG_SECONDS)(rs.limit("x")(function))
    return rs.once(name="double")(rs.budget("x", reserve=1, cost=lambda result: result / 10)(limited))


@pytest.mark.parametrize("kind", DISGUISED)
def test_first_call_waits_without_blocking_the_loop(rs, kind):
    async def main():
        async with rs.slots("x"):  # released only if the loop keeps running
            calls = asyncio.gather(*map(stacked(rs, DISGUISED[kind]), [1, 1, 2]))
            await asyncio.sleep(0)
        assert await calls == [2, 2, 4]

    asyncio.run(main())
    assert (taken(rs), held(rs), money(rs)) == (2, 0, ("0.60", "0.00"))


async def count():
    yield 1


def annotated_count() -> AsyncIterator[int]:
    return count()


@pytest.mark.parametrize("function", [functools.wraps(count)(lambda: count()), annotated_count])
def test_async_iterator_waits_without_blocking_the_loop(rs, function):
    async def main():
        async with rs.slots("x"):
            items = rs.budget("x", reserve=1)(rs.slots("x", timeout=HANG_SECONDS)(function))()
        assert [held(rs) async for _ in items] == [1]

    asyncio.run(main())
    assert (held(rs), money(rs)) == (0, ("1.00", "0.00"))


@pytest.mark.parametrize("verb", ["limit", "slots", "once"])
@pytest.mark.parametrize("start", [lambda work: work, asyncio.ensure_future])
def test_undeclared_awaitable_is_refused_before_it_runs(rs, verb, start):
    started = []

    async def pay():
        started.append(True)

    def hidden():
        return start(pay())

    decorate = rs.once(name="hidden") if verb == "once" else getattr(rs, verb)("x")

    async def main():
        with pytest.raises(ConfigError, match=r"hidden is not an `async def`.*Decorate an `async def` that awaits"):
            decorate(hidden)()
        await asyncio.sleep(0)

    asyncio.run(main())
    assert (started, held(rs)) == ([], 0)


@pytest.mark.parametrize("function", [count, asynccontextmanager(count)])
def test_undeclared_async_stream_is_refused(rs, function):
    async def main():
        with pytest.raises(ConfigError, match="async generator that yields from it"):
            rs.slots("x", lambda: function())()

    asyncio.run(main())
    assert held(rs) == 0


def test_function_that_may_return_a_value_stays_synchronous(rs):
    def either(number) -> Awaitable[int] | int:
        return number

    async def main():
        assert (stacked(rs, either)(1), stacked(rs, lambda number: 2 * number)(2)) == (1, 4)

    asyncio.run(main())


def test_awaitable_returned_outside_a_loop_is_covered(rs):
    async def ask():
        report_cost(0.5)
        return held(rs), context().run.id

    assert asyncio.run(rs.budget("x", reserve=1)(rs.slots("x", lambda: ask()))()) == (1, rs.run_id())
    assert (held(rs), money(rs)) == (0, ("0.50", "0.00"))


def test_once_refuses_an_awaitable_outside_a_loop(rs):
    with pytest.raises(ConfigError, match="create is not an `async def`"):
        rs.once(CLIENT.create, name="stored")(1)


def test_function_that_runs_its_coroutine_stays_synchronous_outside_a_loop(rs):
    call = stacked(rs, blocking(double))
    assert (call(1), call(1)) == (2, 2)
