"""An async comprehension shows that a plain function's result is async, however this Python compiles it."""

import asyncio

import pytest

from tests.sdk.limits.capacity.support import rs as rs


class Paginator:
    def __await__(self):
        return asyncio.sleep(0).__await__()

    async def __aiter__(self):
        yield "page", 1


async def read_list(pages):
    return [page async for page in pages()]


async def read_set(pages):
    return {page async for page in pages()}


async def read_dict(pages):
    return {name: number async for name, number in pages()}


async def read_with_closure(pages):
    return [next(page for _ in range(1)) async for page in pages()]


async def read_generator(pages):
    return [each async for each in (page async for page in pages())]


async def read_generator_with_closure(pages):
    return [each async for each in (page async for page in pages() if pages)]


@pytest.mark.parametrize(
    "read", [read_list, read_set, read_dict, read_with_closure, read_generator, read_generator_with_closure]
)
def test_result_is_iterable_after_an_earlier_one_was_awaited(rs, read):
    pages = rs.budget("x", reserve=1)(rs.slots("x")(rs.limit("x")(lambda: Paginator())))

    async def main():
        await pages()
        return dict(await read(pages))

    assert asyncio.run(main()) == {"page": 1}


def test_plain_loop_of_an_async_comprehension_gets_a_plain_value(rs):
    books = rs.limit("x", lambda: [Paginator()])

    async def main():
        assert [page for book in books() async for page in book] == [("page", 1)]
        pages = (page for book in books() async for page in book)
        assert [page async for page in pages] == [("page", 1)]

    asyncio.run(main())
