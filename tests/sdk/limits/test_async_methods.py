"""Plain functions that return awaitables wait without blocking the event loop, and other plain functions stay plain."""

import asyncio
import functools
import threading
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import context, report_cost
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
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(asyncio.run, function(*args)).result()

    return wrapper


class Client:
    @checked
    async def create(self, number):
        return await double(number)

    async def __call__(self, number):
        return await double(number)

    def forward(self, number):
        return self.create(int(number))


def opaque(number):
    result = double(number)
    assert result is not None
    return result


def annotated(number) -> Awaitable[int]:
    return opaque(number)


CLIENT = Client()
DISGUISED = {
    "method": CLIENT.create,
    "partial": functools.partial(CLIENT.create),
    "partial of an object": functools.partial(CLIENT),
    "lambda": lambda number: CLIENT.create(number=number),
    "forwarding method": CLIENT.forward,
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


def test_awaited_call_of_an_opaque_function_does_not_block_the_loop(rs):
    call = rs.slots("x", timeout=HANG_SECONDS)(lambda number, **options: opaque(number))

    async def wait(form, *args, **kwargs):
        match form:
            case 0:
                return await call(1)
            case 1:
                return await call(*args)
            case 2:
                return await call(*args, first=args, second=kwargs)
            case 3:
                return await [call][0](1 if args else 0, **(kwargs or {"fast": True}))

    async def main():
        async with rs.slots("x"):
            waiting = asyncio.gather(*(wait(form, 1) for form in range(4)))
            await asyncio.sleep(0)
        assert await waiting == [2] * 4

    asyncio.run(main())


def test_plain_function_that_c_code_calls_within_an_awaited_call_returns_its_value(rs):
    @rs.once
    def price(item, currency):
        return f"{item}: 3 {currency}"

    async def save(*rows, table=None):
        return list(rows)

    in_euros, rank = functools.partial(price, currency="EUR"), rs.limit("x", lambda future: -future.result())

    async def main():
        assert await save(*map(in_euros, ["tea"])) == ["tea: 3 EUR"]
        rows = map(in_euros, ["tea"])
        assert await save(*rows, table="prices") == ["tea: 3 EUR"]
        done, _ = await asyncio.wait([asyncio.ensure_future(double(number)) for number in (1, 2)])
        assert await min(done, key=rank) == 4

    asyncio.run(main())


def test_callee_that_depends_on_a_condition_is_no_evidence(rs):
    either = rs.limit("x", lambda chosen: (chosen or double)(1))
    neither = rs.limit("x", lambda flag: (str if flag else double)(1))
    assert (either(str), neither(True)) == ("1", "1")


@pytest.mark.parametrize("function", [opaque, lambda number: asyncio.ensure_future(double(number))])
def test_opaque_function_can_be_gathered_inside_an_async_function(rs, function):
    call = stacked(rs, function)

    async def wrapped(number):
        return await call(number)

    async def main():
        assert await asyncio.gather(*map(wrapped, [1, 2, 3])) == [2, 4, 6]

    asyncio.run(main())
    assert (taken(rs), held(rs), money(rs)) == (3, 0, ("1.20", "0.00"))


def test_awaitable_returned_outside_a_loop_is_covered(rs):
    async def ask():
        report_cost(0.5)
        return held(rs), context().run.id

    assert asyncio.run(rs.budget("x", reserve=1)(rs.slots("x", lambda: [ask()][0]))()) == (1, rs.run_id())
    assert (held(rs), money(rs)) == (0, ("0.50", "0.00"))
    call = rs.once(CLIENT.create, name="stored")
    assert [asyncio.run(call(1)), asyncio.run(rs.once(CLIENT.create, name="stored")(1))] == [2, 2]


def test_function_that_runs_its_coroutine_stays_synchronous(rs):
    call = stacked(rs, blocking(double))
    run = rs.limit("x", lambda number: asyncio.run(double(number)))
    name = rs.limit("x", lambda number: checked(double).__name__.upper())

    async def main():
        assert (call(2), name(1)) == (4, "DOUBLE")
        await asyncio.sleep(*map(call, [0]))

    assert (call(1), run(1)) == (2, 2)
    asyncio.run(main())


def test_function_with_both_modes_returns_what_each_call_asks_for(rs):
    @rs.limit("x")
    def ask(*, background):
        return double(1) if background else threading.current_thread()

    async def main():
        for _ in range(2):
            assert await asyncio.gather(ask(background=True)) == [2]
            assert ask(background=False) is threading.current_thread()

    asyncio.run(main())


def test_result_that_is_awaitable_and_iterable_keeps_both_uses(rs):
    class Paginator:
        def __await__(self):
            return double(1).__await__()

        async def __aiter__(self):
            yield held(rs)

    pages = rs.budget("x", reserve=1)(rs.slots("x", timeout=HANG_SECONDS)(rs.limit("x")(lambda: Paginator())))

    async def main():
        assert await pages() == 2
        assert [page async for page in pages()] == [1]
        assert [*await asyncio.gather(pages()), *await asyncio.gather(pages())] == [2, 2]

    asyncio.run(main())
    assert (held(rs), money(rs)) == (0, ("4.00", "0.00"))


def test_dispatcher_returns_the_value_of_a_synchronous_tool_after_an_async_one(rs):
    tools = {"search": lambda: asyncio.sleep(0), "may_refund": lambda: False}

    @rs.slots("tools", max=1)
    def dispatch(name):
        return tools[name]()

    async def main():
        await dispatch("search")
        assert dispatch("may_refund") is False

    asyncio.run(main())


def test_async_iterator_keeps_its_methods_in_later_calls(rs):
    class Cursor:
        async def __anext__(self):
            raise StopAsyncIteration

        def __aiter__(self):
            return self

        async def to_list(self):
            return [1]

    find = rs.budget("x", reserve=1)(lambda: Cursor())

    async def main():
        assert [await find().to_list(), await find().to_list()] == [[1], [1]]

    asyncio.run(main())


def test_call_of_a_mocked_function_stays_synchronous(rs):
    fetch = mock.create_autospec(opaque, return_value=2)
    assert rs.limit("x", lambda number: fetch(number))(1) == 2


def test_a_cached_task_under_limit_can_be_awaited_by_several_callers(rs):
    started = []

    @functools.cache
    @rs.limit("cached", max=10, per="minute")
    def ask(number):
        started.append(number)
        return asyncio.ensure_future(double(number))

    async def caller():
        return await ask(1)

    async def main():
        return [*await asyncio.gather(caller(), caller()), await caller()]

    assert (asyncio.run(main()), started) == ([2, 2, 2], [1])


def test_a_hidden_coroutine_passes_through_stacked_verbs(rs):
    started = []

    @rs.limit("stacked", max=10, per="minute")
    @rs.slots("stacked", max=1)
    @rs.once
    def ask(number):
        started.append(number)
        return [double][0](number)

    async def main():
        return [await ask(1), await ask(1), await ask(2)]

    assert (asyncio.run(main()), started) == ([2, 2, 4], [1, 2])
