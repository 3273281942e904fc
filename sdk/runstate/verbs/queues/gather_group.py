"""The task group behind one `gather` call.

Jobs are submitted in bulk. A call that only needs all jobs to end long-polls the group, and then lists the results. A
call with `need`, `accept` or `progress` watches the group's events, which carry the results. At feature level 1, or if
the API key cannot read events, it reads the results separately. The verdicts go in one final batch, which also cancels
the remaining jobs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any

from runstate._operations import deadlocks
from runstate._operations.background_retry import create_or_undo, send_with_retries
from runstate._operations.consuming.deliveries import HANDLING
from runstate._operations.consuming.intake import waiting_for_queue
from runstate._session.batch import send_batch, submit_many
from runstate._session.retry import retry_transient
from runstate._session.session import Space
from runstate._transport.retrying import Reply, drop_none
from runstate.errors import AuthError, CursorExpiredError, StoppedError
from runstate.verbs.jobs import TERMINAL_STATES, Address

LONG_POLL_SECONDS = 25.0
POLL_INTERVAL_SECONDS = 1.0  # between reads of all jobs, if the API key cannot read events
MAX_SINGLE_READS = 10  # more jobs than this are read by listing the group's tasks
PAGE_SIZE = 100  # small, because results may be large
_EVENT_TYPES = "task.succeeded,task.failed,task.cancelled,task.expired,group.finalized"

logger = logging.getLogger("runstate")


class Group:
    """The task group of one `gather` call. Use it only on the private loop.

    Attributes:
        space: The client's space.
        pending: The IDs of the jobs that `wait_finished` has not returned yet.
        name: The name by which other calls can join the group, or None.
    """

    name: str | None = None

    def __init__(
        self,
        space: Space,
        address: Callable[[], Coroutine[Any, Any, Address]],
        *,
        incremental: bool,
        ttl_ms: int | None,
    ) -> None:
        """Prepare a group without sending a request.

        Args:
            space: The client's space.
            address: Resolves the run and queue for the jobs.
            incremental: Whether to report each job as it ends, instead of all when the group is finalized.
            ttl_ms: The queue's TTL, after which the cluster purges the finalized group.
        """
        self.pending: set[str] = set()
        self.space = space
        self._address = address
        self._incremental = incremental
        self._ttl_ms = ttl_ms
        self._use_events = incremental
        self._path = self._scope_id = self._queue_id = ""
        self._cursor: str | None = None  # of the last event received
        self._finalized = False
        self._max_single_reads = MAX_SINGLE_READS  # raised to the number of pages in a large group
        self._saw_failure = False
        self._reading_details = asyncio.Semaphore(MAX_SINGLE_READS)

    async def submit(self, tasks: Sequence[Mapping[str, Any]], need: int | None) -> list[dict[str, Any]]:
        """Create the group, submit the jobs and return the response for each.

        Args:
            tasks: The request fields of each job.
            need: The number of accepted results that finalizes the group, or None to wait for all jobs.
        """
        address = await self._address()
        body = {"parentScopeId": address.run.id, "mailboxId": address.mailbox_id, "expectedMembers": len(tasks)}
        body |= {"condition": "ALL_TERMINAL"} if need is None else {"condition": "N_ACCEPTED", "threshold": need}
        body |= drop_none(ttlMs=self._ttl_ms)
        caller = HANDLING.get()
        if need is None and caller is not None and await self.space.feature_level() >= 2:
            body |= drop_none(callerTaskId=caller.message.get("taskId"))
        created = await self._create(body, tasks)
        self._path, self._scope_id = f"/task-groups/{created['groupId']}", created["scopeId"]
        if self._use_events:
            await self._watch(0)  # get a cursor before any job can end
        fields = [await address.fields_of(self.space, task) for task in tasks]
        self._queue_id = address.mailbox_id
        with waiting_for_queue(self._queue_id):  # a full backlog makes this wait for jobs too
            if await self.space.feature_level() >= 2:
                sent = await submit_many(self.space, f"{self._path}/tasks/submit-many", fields)
            else:
                sent = await send_batch(self.space, [(f"{self._path}/tasks", each) for each in fields])
        self.pending.update(response["taskId"] for response in sent)
        self._max_single_reads = max(MAX_SINGLE_READS, len(sent) // PAGE_SIZE)
        return sent

    async def _create(self, body: dict[str, Any], tasks: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        async def undo(created: Reply) -> None:
            await self.space.request("POST", f"/scopes/{created.body['scopeId']}/cancel")

        return (await create_or_undo(self.space, "/task-groups", body, undo)).body

    async def wait_finished(self, min_ended: int, seconds: float) -> list[dict[str, Any]]:
        """Wait until some pending jobs have ended, and return them with their results.

        Both arguments serve only deadlock detection: the number of jobs that must end before the `gather` can return,
        and the rest of its timeout.
        """
        target = {"groupId": self._path.rpartition("/")[2], "minEnded": min_ended}
        with waiting_for_queue(self._queue_id), deadlocks.waiting(self.space, target, seconds):
            return await self._next_finished()

    async def _next_finished(self) -> list[dict[str, Any]]:
        while True:
            rows = [row for row in await self._wait(LONG_POLL_SECONDS) if row["state"] in TERMINAL_STATES]
            if rows:
                break
        failed = [index for index, row in enumerate(rows) if row["state"] == "FAILED"]
        if failed and not self._saw_failure:  # the first becomes the cause of the call's error, with its traceback
            rows[failed[0]], self._saw_failure = dict(await self.with_details(rows[failed[0]])), True
        self.pending.difference_update(row["id"] for row in rows)
        return rows

    async def with_details(self, job: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return a failed job with its input and traceback, which a list of tasks omits."""
        if job["state"] != "FAILED" or "input" in job:
            return job
        async with self._reading_details:
            return await self._read(f"/tasks/{job['id']}")

    async def close(self, verdicts: Mapping[str, bool]) -> None:
        """Send the accept or reject verdict for each job ID, and cancel the remaining jobs. Never raises."""
        if not self._path or (self._finalized and not verdicts):
            return
        calls: list[tuple[str, dict[str, Any]]] = [
            (f"{self._path}/tasks/{job_id}/{'accept' if accepted else 'reject'}", {})
            for job_id, accepted in verdicts.items()
        ]
        calls.append((f"/scopes/{self._scope_id}/cancel", {}))  # a no-op once the group is finalized
        await send_with_retries(
            lambda: send_batch(self.space, calls), "failed to cancel the remaining jobs of a gather"
        )

    async def _wait(self, seconds: float) -> list[dict[str, Any]]:
        """Wait once, and return pending jobs that may have ended. Raises StoppedError if the run has ended."""
        if self._use_events:
            return await self._watch(seconds)
        seconds = min(POLL_INTERVAL_SECONDS, seconds) if self._incremental else seconds
        if self._finalized:  # the long poll would return at once
            await asyncio.sleep(min(POLL_INTERVAL_SECONDS, seconds))
        query = {"waitMs": round(seconds * 1000)}
        group = await self._read(self._path, query, seconds)
        self._finalized = group["state"] == "FINALIZED"
        await self._raise_if_run_ended(group.get("outcomeReason"))
        return await self._fetch_tasks(self.pending) if self._incremental or self._finalized else []

    async def _watch(self, seconds: float) -> list[dict[str, Any]]:
        query = {"scopeId": self._scope_id, "types": _EVENT_TYPES, "limit": 1000, "waitSeconds": round(seconds)}
        query |= drop_none(cursor=self._cursor, includeTasks="true" if await self.space.feature_level() >= 2 else None)
        try:
            page = await self._read("/watch", query, seconds)
        except CursorExpiredError:
            self._cursor = None
            await self._watch(0)
            return await self._fetch_tasks(self.pending)
        except AuthError as error:
            logger.debug("gather: failed to watch events, polling the jobs instead: %s", error)
            self._use_events = False
            return []
        self._cursor = page["nextCursor"]
        for event in page["events"]:
            if event["type"] == "group.finalized":
                await self._raise_if_run_ended(event["payload"]["reason"])
        ended = {event["aggregate"]["id"]: event.get("task") for event in page["events"]}
        rows = [row for job_id, row in ended.items() if job_id in self.pending and row is not None]
        missing = {job_id for job_id, row in ended.items() if job_id in self.pending and row is None}
        return rows + await self._fetch_tasks(missing) if missing else rows

    async def _fetch_tasks(self, ids: Collection[str]) -> list[dict[str, Any]]:
        if len(ids) <= self._max_single_reads:
            return await asyncio.gather(*[self._read(f"/tasks/{job_id}") for job_id in ids])
        rows: list[dict[str, Any]] = []
        query = {"scopeId": self._scope_id, "limit": PAGE_SIZE}
        while True:
            page = await self._read("/tasks", query)
            rows += [row for row in page["tasks"] if row["id"] in ids]
            if page["nextCursor"] is None:
                return rows
            query["cursor"] = page["nextCursor"]

    async def _read(
        self, path: str, query: Mapping[str, Any] | None = None, long_poll_seconds: float = 0.0
    ) -> dict[str, Any]:
        """Send a GET request, retrying through any outage, because the jobs continue in the meantime."""
        ask = partial(self.space.request, "GET", path, query=query, long_poll_seconds=long_poll_seconds)
        return (await retry_transient(ask)).body

    async def _raise_if_run_ended(self, reason: str | None) -> None:
        """Raise StoppedError if the group was finalized because its run ended."""
        if reason == "scope_cancelled":
            raise StoppedError("gather: the run ended before enough results arrived")
