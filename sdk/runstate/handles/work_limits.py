"""Work limits: how many tasks that name one may be admitted and unfinished at once, in a run and those below it."""

from __future__ import annotations

from typing import TypedDict, cast

from runstate._runtime.loop import run_async, run_sync
from runstate._session.session import Space
from runstate.errors import AuthError, ConflictError


class WorkLimit(TypedDict):
    """outstanding: tasks that were admitted and have not ended."""

    id: str
    name: str
    scopeId: str
    maxOutstanding: int
    outstanding: int


async def _ensure(space: Space, name: str, scope_id: str, max_outstanding: int) -> WorkLimit:
    body = {"name": name, "scopeId": scope_id, "maxOutstanding": max_outstanding}
    try:
        return cast(WorkLimit, (await space.request("POST", "/work-limits", body)).body)
    except AuthError as error:
        if error.code != "FORBIDDEN":
            raise
        # The key may not make one, but use the one that there is.
        for row in (await space.request("GET", "/work-limits")).body["workLimits"]:
            if (row["scopeId"], row["name"]) == (scope_id, name):
                return _check_settings(cast(WorkLimit, row), max_outstanding)
        raise


def _check_settings(found: WorkLimit, max_outstanding: int) -> WorkLimit:
    if found["maxOutstanding"] != max_outstanding:
        text = f"maxOutstanding is {found['maxOutstanding']}, not {max_outstanding}"
        raise ConflictError(
            f"work limit {found['name']!r} exists with other settings: {text}",
            status=409,
            details={"differs": ["maxOutstanding"]},
        )
    return found


class WorkLimitsAPI:
    """The work limits of a space, for asynchronous code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def ensure(self, name: str, *, scope_id: str, max_outstanding: int) -> WorkLimit:
        """Create a work limit in a run, for it and all runs below it, or check that the one there is lets as many.

        Raises ConflictError, which says what differs. Only creating one needs a key that may configure resources.
        """
        return await run_async(_ensure(self._space, name, scope_id, max_outstanding))


class BlockingWorkLimitsAPI:
    """The work limits of a space, for blocking code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    def ensure(self, name: str, *, scope_id: str, max_outstanding: int) -> WorkLimit:
        """As `WorkLimitsAPI.ensure`."""
        return run_sync(_ensure(self._space, name, scope_id, max_outstanding))
