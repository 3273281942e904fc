"""The check behind `queue.job(id, within=run)`: whether a job is in a run or in one of its descendants."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.transport.encoding import quote_segment
from runstate.errors import ConfigError, NotFoundError, ValidationError
from runstate.runs.run import Run, Verbs


class Within:
    """The run to which a handle is limited. Its coroutines run on the private loop.

    A job never leaves its run, and a retry leaves only the run of a `gather`, so one successful check is enough. The
    handles that a handle gives out are for the same job, or for jobs that the cluster has found in that run.

    Attributes:
        run_id: The ID of the run, once the job has passed the check.
    """

    def __init__(self, run: Run) -> None:
        self._run = run
        self.run_id: str | None = None

    @classmethod
    def of_client(cls, space: Space, client: object) -> Within:
        """Validate the argument `within` without sending a request. Raises ConfigError."""
        if not isinstance(client, Verbs):
            raise ConfigError(
                f"within: expected a client from child(), run(name) or run(id=...), not {client!r:.80}; "
                "if the user has no run, refuse the request"
            )
        run = client._run.current()
        if run.space is not space and not space.is_same(run.space):
            raise ConfigError("within: the run is in another space or cluster than the queue; get both from one client")
        return cls(run)

    async def check(self, space: Space, job_id: str) -> Mapping[str, Any] | None:
        """Return the job if this call had to read it. Raises the same NotFoundError for a missing or a foreign job."""
        if self.run_id is not None:
            return None
        with suppress(NotFoundError, ValidationError):  # the ID may be any text from a URL
            if (task := await self._find(space, job_id)) is not None:
                return task
        raise _not_found(job_id)

    async def check_replay(self, space: Space, job_id: str) -> None:
        """Like `check`, for a job whose ending a durable job has recorded. That record outlives the job."""
        try:
            if self.run_id is not None or await retry_transient(partial(self._find, space, job_id)) is not None:
                return
        except NotFoundError:
            return
        raise _not_found(job_id)

    async def _find(self, space: Space, job_id: str) -> Mapping[str, Any] | None:
        """Return the job, or None if it is in another run. Raises NotFoundError if it does not exist."""
        runs: dict[str, Mapping[str, Any]] = {}

        async def read(id: str) -> Mapping[str, Any]:
            if id not in runs:
                runs[id] = (await space.request("GET", f"/scopes/{id}")).body
            return runs[id]

        task: Mapping[str, Any] = (await space.request("GET", f"/tasks/{quote_segment(job_id)}")).body
        run_id = task["scopeId"]
        while run_id is not None:
            if await self._run.has_id(run_id, read):
                self.run_id = run_id
                return task
            run_id = (await read(run_id))["parentId"]
        return None


def _not_found(job_id: str) -> NotFoundError:
    return NotFoundError(
        f"job {job_id!r:.80} not found in this run or its child runs: the ID is wrong, the job belongs to another run, "
        "or it has been deleted. Check the ID, and within=, which defaults to the run of `use`.",
        status=404,
    )
