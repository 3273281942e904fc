"""A reverse proxy's own error page never passes for the outcome of a write that a node may have applied."""

import asyncio

import pytest
from aiohttp import web

from runstate import AsyncRunstate, NotFoundError, RunstateError, UnavailableError, ValidationError
from tests.sdk.core.transport.test_coalescing import serving


def fail(*statuses: int) -> tuple[RunstateError, list[str]]:
    """Send a write to a proxy that answers with these statuses. Return the error and each attempt's idempotency key."""
    keys: list[str] = []

    async def page(request: web.Request) -> web.Response:
        keys.append(request.headers["Idempotency-Key"])
        return web.Response(status=statuses[len(keys) - 1], text="<html>")

    async def main() -> RunstateError:
        async with (
            serving(page) as url,
            AsyncRunstate(api_key="k", space_id="s", endpoints=[url], retries=1, timeout=120) as client,
        ):
            with pytest.raises(RunstateError) as caught:
                await client.scopes.create()
        return caught.value

    return asyncio.run(main()), keys


@pytest.mark.parametrize("statuses", [(524, 524), (504, 404), (502, 429)])
def test_a_write_that_may_have_been_relayed_is_retried_and_stays_unknown(statuses: tuple[int, int]) -> None:
    error, (first, second) = fail(*statuses)
    assert isinstance(error, UnavailableError)
    assert (error.outcome_unknown, first) == (True, second)


@pytest.mark.parametrize(("statuses", "kind"), [((404,), NotFoundError), ((502, 413), ValidationError)])
def test_a_write_that_the_proxy_never_relays_fails(statuses: tuple[int, ...], kind: type[RunstateError]) -> None:
    assert isinstance(fail(*statuses)[0], kind)
