"""The implementation of `Queue.gather`: send many jobs, and collect as many results as the caller needs.

Each call creates one task group. `Group` talks to the cluster on the private loop. `GatherCall` evaluates results on
the caller's loop, because `accept` and `progress` are user code.

Jobs are submitted in batches. A call that only needs all jobs to end long-polls the group, so 100 results cost 4
requests. A call with `need`, `accept` or `progress` watches the group's events in one long poll, which costs up to two
more requests per job. The verdicts go in one final batch, which also cancels the remaining jobs.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import sys
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, Literal, Union

from runstate._operations.background_retry import create_or_undo, send_with_retries
from runstate._operations.long_poll import retry_transient
from runstate._runtime.loop import run_async
from runstate._session.batch import send_batch
from runstate._session.session import Space
from runstate._transport.retrying import Reply, drop_none
from runstate.errors import AuthError, ConfigError, CursorExpiredError, StoppedError, TaskFailedError, TimeoutError
from runstate.units import Duration
from runstate.verbs.jobs import TERMINAL_STATES, Address, job_error, parse_timeout

LONG_POLL_SECONDS = 25.0
POLL_INTERVAL_SECONDS = 1.0  # between reads of all jobs, if the API key cannot read events
MAX_SINGLE_READS = 10  # more jobs than this are read by listing the group's tasks
PAGE_SIZE = 100  # small, because results may be large
_EVENT_TYPES = "task.succeeded,task.failed,task.cancelled,task.expired,group.finalized"

logger = logging.getLogger("runstate")


class Group:
    """The task group of one `gather` call. Use it only on the private loop.

    Attributes:
        pending: The IDs of the jobs that `wait_finished` has not returned yet.
    """

    def __init__(self, space: Space, address: Callable[[], Coroutine[Any, Any, Address]], *, incremental: bool) -> None:
        """Prepare a group without sending a request.

        Args:
            space: The client's space.
            address: Resolves the run and queue for the jobs.
            incremental: Whether to report each job as it ends, instead of all when the group is finalized.
        """
        self.pending: set[str] = set()
        self._space = space
        self._address = address
        self._incremental = incremental
        self._use_events = incremental
        self._path = self._scope_id = ""
        self._cursor: str | None = None  # of the last event received
        self._finalized = False
        self._max_single_reads = MAX_SINGLE_READS  # raised to the number of pages in a large group

    async def submit(self, tasks: Sequence[Mapping[str, Any]], need: int | None) -> list[str]:
        """Create the group, submit the jobs and return their IDs in order.

        Args:
            tasks: The request fields of each job.
            need: The number of accepted results that finalizes the group, or None to wait for all jobs.
        """
        address = await self._address()
        body = {"parentScopeId": address.scope_id, "mailboxId": address.mailbox_id, "expectedMembers": len(tasks)}
        body |= {"condition": "ALL_TERMINAL"} if need is None else {"condition": "N_ACCEPTED", "threshold": need}

        async def undo(created: Reply) -> None:
            await self._space.request("POST", f"/scopes/{created.body['scopeId']}/cancel")

        created = (await create_or_undo(self._space, "/task-groups", body, undo)).body
        self._path, self._scope_id = f"/task-groups/{created['groupId']}", created["scopeId"]
        if self._use_events:
            await self._watch(0)  # get a cursor before any job can end
        sent = await send_batch(
            self._space, [(f"{self._path}/tasks", {**task, **address.requirements}) for task in tasks]
        )
        ids = [response["taskId"] for response in sent]
        self.pending.update(ids)
        self._max_single_reads = max(MAX_SINGLE_READS, len(ids) // PAGE_SIZE)
        return ids

    async def wait_finished(self) -> list[dict[str, Any]]:
        """Wait until some pending jobs have ended, and return them with their results."""
        while True:
            found = await self._wait()
            rows = [row for row in await self._fetch_tasks(found) if row["state"] in TERMINAL_STATES] if found else []
            if rows:
                self.pending.difference_update(row["id"] for row in rows)
                return rows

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
            lambda: send_batch(self._space, calls), "failed to cancel the remaining jobs of a gather"
        )

    async def _wait(self) -> Collection[str]:
        """Wait once, and return the IDs of jobs that may have ended. Raises StoppedError if the run has ended."""
        if self._use_events:
            return await self._watch(LONG_POLL_SECONDS)
        seconds = POLL_INTERVAL_SECONDS if self._incremental else LONG_POLL_SECONDS
        query = {"waitMs": round(seconds * 1000)}
        group = await self._read(self._path, query, seconds)
        self._finalized = group["state"] == "FINALIZED"
        _raise_if_run_ended(group.get("outcomeReason"))
        return self.pending if self._incremental or self._finalized else ()

    async def _watch(self, seconds: float) -> Collection[str]:
        query = {"scopeId": self._scope_id, "types": _EVENT_TYPES, "limit": 1000, "waitSeconds": round(seconds)}
        query |= drop_none(cursor=self._cursor)
        try:
            page = await self._read("/watch", query, seconds)
        except CursorExpiredError:
            self._cursor = None
            await self._watch(0)
            return self.pending
        except AuthError as error:
            logger.debug("gather: failed to watch events, polling the jobs instead: %s", error)
            self._use_events = False
            return ()
        self._cursor = page["nextCursor"]
        for event in page["events"]:
            if event["type"] == "group.finalized":
                _raise_if_run_ended(event["payload"]["reason"])
        return {event["aggregate"]["id"] for event in page["events"]} & self.pending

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
        self, path: str, query: Mapping[str, Any] | None = None, hold_seconds: float = 0.0
    ) -> dict[str, Any]:
        """Send a GET request, retrying through any outage, because the jobs continue in the meantime."""
        ask = partial(self._space.request, "GET", path, query=query, hold_seconds=hold_seconds)
        return (await retry_transient(ask)).body


def _raise_if_run_ended(reason: str | None) -> None:
    """Raise StoppedError if the group was finalized because its run ended."""
    if reason == "scope_cancelled":
        raise StoppedError("gather: the run ended before enough results arrived")


Need = Union[int, Literal["all"]]  # noqa: UP007  evaluated on Python 3.10 by tools that read annotations
Progress = Union[Callable[[int, int], object], bool, None]  # noqa: UP007

_BAR_WIDTH = 30  # characters


async def run_gather(
    group: Group,
    tasks: Sequence[Mapping[str, Any]],
    need: Need,
    accept: Callable[[Any, Any], object] | None,
    timeout: Duration | None,
    progress: Progress,
) -> list[Any]:
    """Run `Queue.gather` on a new group, within the timeout. Tasks with the same key become one job."""
    gathering, seconds = GatherCall(group, tasks, need, accept, progress), parse_timeout(timeout)
    until = asyncio.get_running_loop().time() + seconds
    try:
        return await asyncio.wait_for(gathering.results(), None if math.isinf(seconds) else seconds)
    except asyncio.TimeoutError as error:
        if asyncio.get_running_loop().time() < until:
            raise  # raised by user code or a request, not by this timeout
        raise TimeoutError(
            f"gather: not enough results within {seconds:g} s, so the remaining jobs were cancelled. "
            "Check that a worker serves the queue, or raise timeout=."
        ) from error


class GatherCall:
    """The state of one `gather` call. It runs on the caller's event loop."""

    def __init__(
        self,
        group: Group,
        tasks: Sequence[Mapping[str, Any]],
        need: Need,
        accept: Callable[[Any, Any], object] | None,
        progress: Progress,
    ) -> None:
        """Validate `need`. Raises ConfigError."""
        whole = isinstance(need, int) and not isinstance(need, bool)
        if need != "all" and not (whole and 1 <= need <= max(len(tasks), 1)):
            raise ConfigError(f"need: must be 'all' or an integer from 1 to {len(tasks)}, not {need!r:.80}")
        self._group = group
        self._tasks = tasks
        self._need = None if need == "all" else need
        self._accept = accept
        self._progress = _draw_progress_bar if progress is True else progress or None
        self._input_indexes: dict[str, list[int]] = {}  # by job ID
        self._results: dict[int, Any] = {}  # accepted results by input index, in order of acceptance
        self._verdicts: dict[str, bool] = {}
        self._finished_count = 0  # inputs whose job has ended
        self._failure: TaskFailedError | None = None  # the first failure

    async def results(self) -> list[Any]:
        """Send the jobs and return the accepted results in input order. Always closes the group."""
        polling: set[asyncio.Task[list[dict[str, Any]]]] = set()
        evaluating: set[asyncio.Task[None]] = set()
        try:
            await self._send()
            while self._needs_more():
                if not polling and self._group.pending:
                    polling = {asyncio.ensure_future(run_async(self._group.wait_finished()))}
                await asyncio.wait(polling | evaluating, return_when=asyncio.FIRST_COMPLETED)
                for ended in [task for task in polling if task.done()]:
                    polling.clear()
                    evaluating |= {asyncio.ensure_future(self._evaluate(row)) for row in ended.result()}
                for evaluated in [task for task in evaluating if task.done()]:
                    evaluating.discard(evaluated)
                    evaluated.result()
            return [result for _, result in sorted(list(self._results.items())[: self._need])]
        finally:
            for task in (*polling, *evaluating):
                task.cancel()
            await asyncio.gather(*polling, *evaluating, return_exceptions=True)
            await run_async(self._group.close(self._verdicts), insist=True)

    async def _send(self) -> None:
        by_key: dict[str, list[int]] = {}
        for index, task in enumerate(self._tasks):
            by_key.setdefault(task["taskKey"], []).append(index)
        jobs = [self._tasks[indexes[0]] for indexes in by_key.values()]
        need = None if self._need is None else _fewest_jobs(by_key.values(), self._need)
        ids = await run_async(self._group.submit(jobs, need))
        self._input_indexes = dict(zip(ids, by_key.values(), strict=True))

    def _needs_more(self) -> bool:
        """Return whether to keep waiting. Raises TaskFailedError if `need` can no longer be reached."""
        total, count = len(self._tasks), len(self._results)
        if self._need is None:
            return self._finished_count < total
        if count + total - self._finished_count < self._need:
            why = self._failure or TaskFailedError("too many results were not accepted")
            text = f"gather: failed to reach need={self._need} (accepted so far: {count}): {why}"
            raise TaskFailedError(text, reason=why.reason) from self._failure
        return count < self._need

    async def _evaluate(self, job: Mapping[str, Any]) -> None:
        """Record the result or failure of a job that has ended, and report progress."""
        indexes = self._input_indexes[job["id"]]
        if job["state"] == "SUCCEEDED":
            result = job["outcome"]
            good = True if self._accept is None else self._accept(result, self._tasks[indexes[0]]["input"])
            good = bool(await good if inspect.isawaitable(good) else good)
            if good:
                self._results.update(dict.fromkeys(indexes, result))
            if self._accept is not None or self._need is not None:
                self._verdicts[job["id"]] = good
        else:
            error = job_error(job)
            if not isinstance(error, TaskFailedError):
                raise error  # the run has ended
            self._failure = self._failure or error
        self._finished_count += len(indexes)
        if self._progress is not None:
            self._progress(self._finished_count, len(self._tasks))


def _fewest_jobs(input_indexes: Iterable[Sequence[int]], need: int) -> int:
    """Return the fewest jobs that can supply `need` results. A higher threshold could fail the group too early."""
    totals = accumulate(sorted(map(len, input_indexes), reverse=True))
    return 1 + sum(total < need for total in totals)


def _draw_progress_bar(done: int, total: int) -> None:
    if sys.stderr.isatty():
        full = _BAR_WIDTH * done // total
        end = "\n" if done == total else ""
        sys.stderr.write(f"\r[{'#' * full}{'.' * (_BAR_WIDTH - full)}] {done}/{total}{end}")
        sys.stderr.flush()
