"""A work limit caps the number of admitted, unfinished tasks in a run and its descendants.

It applies only to tasks that are submitted with its name as `work_limit`.
"""

from __future__ import annotations

from typing import TypedDict, cast

from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.session.session import Space
from runstate.errors import AuthError, ConflictError


class WorkLimit(TypedDict):
    """The settings and usage of a work limit.

    Attributes:
        maxOutstanding: The maximum number of outstanding tasks.
        outstanding: The number of tasks that were admitted and have not ended.
    """

    id: str
    name: str
    scopeId: str
    maxOutstanding: int
    outstanding: int


class WorkLimitsAPI:
    """Declares work limits. Available as `rs.work_limits`."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def ensure(self, name: str, *, scope_id: str, max_outstanding: int) -> WorkLimit:
        """Create a work limit if it does not exist, and return it. An existing work limit is never changed.

        Args:
            name: The work limit's name, unique in the run.
            scope_id: The ID of the run. The limit also covers its descendants.
            max_outstanding: The maximum number of admitted, unfinished tasks.

        Raises:
            ConflictError: The work limit exists with a different `max_outstanding`.
            AuthError: The work limit does not exist, and the API key lacks the `resource_config` permission.
        """
        return await run_call(_ensure(self._space, name, scope_id, max_outstanding))


async def _ensure(space: Space, name: str, scope_id: str, max_outstanding: int) -> WorkLimit:
    body = {"name": name, "scopeId": scope_id, "maxOutstanding": max_outstanding}
    try:
        return cast(WorkLimit, (await space.request("POST", "/work-limits", body)).body)
    except AuthError as error:
        if error.code != "FORBIDDEN":
            raise
        # The API key cannot create a work limit, but it may use an existing one.
        for row in (await space.request("GET", "/work-limits")).body["workLimits"]:
            if (row["scopeId"], row["name"]) == (scope_id, name):
                return _check_settings(cast(WorkLimit, row), max_outstanding)
        raise


def _check_settings(found: WorkLimit, max_outstanding: int) -> WorkLimit:
    if found["maxOutstanding"] != max_outstanding:
        existing = found["maxOutstanding"]
        raise ConflictError(
            f"work limit {found['name']!r} already exists with max_outstanding={existing}, not {max_outstanding}. "
            f"Pass max_outstanding={existing}, or use another name.",
            status=409,
            details={"differs": ["maxOutstanding"]},
        )
    return found


class BlockingWorkLimitsAPI(Blocking[WorkLimitsAPI]):
    """Blocking version of `WorkLimitsAPI`."""

    ensure = blocking(WorkLimitsAPI.ensure)
