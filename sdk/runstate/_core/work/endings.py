"""Merge the requests that end the work of stacked decorators into one `POST /calls/end`. For the private loop only.

Each decorator runs its usual code, which calls `send_end`. Under `end_together`, that waits for the requests of the
other decorators. All of these requests are idempotent, so a stage that fails is sent again alone, and its decorator
handles the usual error.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from runstate._core.session.session import Space
from runstate.errors import RunstateError, UnavailableError

Ending = Coroutine[Any, Any, None]
Body = dict[str, Any]

logger = logging.getLogger("runstate")


@dataclass
class _Stage:
    """A request that waits to be merged. A `response` of None means "send it alone"."""

    space: Space
    kind: str
    fields: Mapping[str, Any]
    response: asyncio.Future[Body | None]


# Resolves to the first request of the current ending, or to None if that finishes without one.
_first_request: ContextVar[asyncio.Future[_Stage | None] | None] = ContextVar("runstate_ending", default=None)


async def send_end(space: Space, kind: str, path: str, body: Mapping[str, Any], **path_fields: str) -> Body:
    """POST a request that ends a lease or reservation, and return the response.

    Args:
        space: The pinned space.
        kind: The request's name as a stage, such as `releaseGrant`.
        path: The path of the single request.
        body: Its body.
        **path_fields: The fields that are part of the path.
    """
    first = _first_request.get()
    if first is not None and not first.done():
        stage = _Stage(space, kind, {**body, **path_fields}, first.get_loop().create_future())
        first.set_result(stage)
        if (response := await stage.response) is not None:
            return response
    return (await space.request("POST", path, body)).body


async def end_together(endings: Sequence[Ending]) -> None:
    """Run the endings, whose first requests take effect in this order. Raises the last error after all have run."""
    if len(endings) == 1:
        await endings[0]
        return
    loop = asyncio.get_running_loop()
    firsts: list[asyncio.Future[_Stage | None]] = [loop.create_future() for _ in endings]
    tasks = [loop.create_task(_run(ending, first)) for ending, first in zip(endings, firsts, strict=True)]
    waiting = [(stage, task) for first, task in zip(firsts, tasks, strict=True) if (stage := await first) is not None]
    try:
        await _send_merged([stage for stage, _ in waiting])
    finally:
        for stage, task in waiting:
            if not stage.response.done():
                stage.response.set_result(None)
                await task
    if errors := [error for task in tasks if (error := await task) is not None]:
        raise errors[-1]


async def _run(ending: Ending, first: asyncio.Future[_Stage | None]) -> Exception | None:
    _first_request.set(first)
    try:
        await ending
    except Exception as error:
        return error
    finally:
        if not first.done():
            first.set_result(None)
    return None


async def _send_merged(stages: Sequence[_Stage]) -> None:
    """Send the stages in one request, and resolve those that need not be sent alone."""
    if len({(stage.space.id, stage.space.leases) for stage in stages}) != 1 or len(stages) < 2:
        return  # `configure` can move a client between two decorators of a call
    body = {"steps": [{stage.kind: stage.fields} for stage in stages]}
    try:
        reply = await stages[0].space.request("POST", "/calls/end", body, busy_until=0.0)  # the single stages wait
    except UnavailableError as error:
        for stage in stages:
            stage.response.set_exception(error)
    except RunstateError as error:
        logger.debug("failed to end a call with one request, sending its stages separately: %s", error)
    else:
        for stage, outcome in zip(stages, reply.body["steps"], strict=True):
            if stage.kind in outcome:
                stage.response.set_result(outcome[stage.kind])
