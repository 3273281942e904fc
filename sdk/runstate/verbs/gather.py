"""`gather`: many jobs, and the results of as many as are needed. Results are judged where `gather` was called.

The cluster's side of a `gather`: one task group, in few requests however many jobs it has.

Jobs are sent in batches. Who only wants to know when all have ended waits for the decision of the group, in one long
poll; who judges results waits for the ends of jobs, in one long poll for all of them. Verdicts go in one batch at the
end, with which what nobody wants any more is cancelled. So all results of 100 jobs cost 4 requests; judged one by one
they cost one each, and what it takes to hear of them, at most as many again.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import sys
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from functools import partial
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
POLL_INTERVAL_SECONDS = 1.0  # between two looks at all jobs, for those whose key does not let them see events
MAX_SINGLE_READS = 10  # jobs that are looked at one by one
PAGE_SIZE = 100  # results may be large
_EVENT_TYPES = "task.succeeded,task.failed,task.cancelled,task.expired,group.finalized"

logger = logging.getLogger("runstate")


class Group:
    """For the private loop alone. open: ids of jobs whose end has not been told yet."""

    def __init__(self, space: Space, address: Callable[[], Coroutine[Any, Any, Address]], *, judged: bool) -> None:
        """address: where its jobs go. judged: whether somebody wants to know of each end as it comes."""
        self.pending: set[str] = set()
        self._space = space
        self._address = address
        self._incremental = judged
        self._use_events = judged
        self._path = self._scope_id = ""
        self._cursor: str | None = None  # of the last event that was seen
        self._decided = False
        self._max_single_reads = MAX_SINGLE_READS  # that cost no more requests one by one than all pages

    async def submit(self, tasks: Sequence[Mapping[str, Any]], need: int | None) -> list[str]:
        """Send jobs; their ids, in their order. need: how many results decide it, None for the ends of all."""
        address = await self._address()
        body = {"parentScopeId": address.scope_id, "mailboxId": address.mailbox_id, "expectedMembers": len(tasks)}
        body |= {"condition": "ALL_TERMINAL"} if need is None else {"condition": "N_ACCEPTED", "threshold": need}

        async def take_back(made: Reply) -> None:
            await self._space.request("POST", f"/scopes/{made.body['scopeId']}/cancel")

        made = (await create_or_undo(self._space, "/task-groups", body, take_back)).body
        self._path, self._scope_id = f"/task-groups/{made['groupId']}", made["scopeId"]
        if self._use_events:
            await self._watch(0)  # from now on
        sent = await send_batch(
            self._space, [(f"{self._path}/tasks", {**task, **address.requirements}) for task in tasks]
        )
        ids = [answer["taskId"] for answer in sent]
        self.pending.update(ids)
        self._max_single_reads = max(MAX_SINGLE_READS, len(ids) // PAGE_SIZE)
        return ids

    async def wait_finished(self) -> list[dict[str, Any]]:
        """Jobs that have ended and were not told yet, with their results. Waits until there are some."""
        while True:
            found = await self._wait()
            rows = [row for row in await self._fetch_tasks(found) if row["state"] in TERMINAL_STATES] if found else []
            if rows:
                self.pending.difference_update(row["id"] for row in rows)
                return rows

    async def close(self, verdicts: Mapping[str, bool]) -> None:
        """Say which results were accepted, and cancel what is left. Raises nothing."""
        if not self._path or (self._decided and not verdicts):
            return
        calls: list[tuple[str, dict[str, Any]]] = [
            (f"{self._path}/tasks/{job_id}/{'accept' if accepted else 'reject'}", {})
            for job_id, accepted in verdicts.items()
        ]
        calls.append((f"/scopes/{self._scope_id}/cancel", {}))  # changes nothing once the group is decided
        await send_with_retries(lambda: send_batch(self._space, calls), "what a gather has left over is not cancelled")

    # ------------------------------------------------------------------ waiting

    async def _wait(self) -> Collection[str]:
        """Those that may have ended. Raises StoppedError when the run has."""
        if self._use_events:
            return await self._watch(LONG_POLL_SECONDS)
        seconds = POLL_INTERVAL_SECONDS if self._incremental else LONG_POLL_SECONDS
        query = {"waitMs": round(seconds * 1000)}
        group = await self._read(self._path, query, seconds)
        self._decided = group["state"] == "FINALIZED"
        _raise_if_run_ended(group.get("outcomeReason"))
        return self.pending if self._incremental or self._decided else ()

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
            logger.debug("the ends of jobs are looked for: %s", error)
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
        """However long no node answers: the jobs go on meanwhile."""
        ask = partial(self._space.request, "GET", path, query=query, hold_seconds=hold_seconds)
        return (await retry_transient(ask)).body


def _raise_if_run_ended(reason: str | None) -> None:
    """reason: of the group's decision."""
    if reason == "scope_cancelled":
        raise StoppedError("the run ended before there were enough results")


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
    """As `Queue.gather`. group: a fresh one. tasks: as they are sent; those of one key are one job."""
    gathering, seconds = GatherCall(group, tasks, need, accept, progress), parse_timeout(timeout)
    until = asyncio.get_running_loop().time() + seconds
    try:
        return await asyncio.wait_for(gathering.results(), None if math.isinf(seconds) else seconds)
    except asyncio.TimeoutError as error:
        if asyncio.get_running_loop().time() < until:
            raise  # somebody else's
        raise TimeoutError(f"gather: not enough results within {seconds:g} s; what was left is cancelled") from error


class GatherCall:
    """One call of `gather`, on the loop of its caller."""

    def __init__(
        self,
        group: Group,
        tasks: Sequence[Mapping[str, Any]],
        need: Need,
        accept: Callable[[Any, Any], object] | None,
        progress: Progress,
    ) -> None:
        """Raises ConfigError."""
        whole = isinstance(need, int) and not isinstance(need, bool)
        if need != "all" and not (whole and 1 <= need <= max(len(tasks), 1)):
            raise ConfigError(f"need: must be 'all' or a whole number, 1 to {len(tasks)}, not {need!r:.80}")
        self._group = group
        self._tasks = tasks
        self._need = None if need == "all" else need
        self._accept = accept
        self._progress = _draw_progress_bar if progress is True else progress or None
        self._input_indexes: dict[str, list[int]] = {}  # of the inputs of a job, by its id
        self._results: dict[int, Any] = {}  # that count, by the places of their inputs, the first first
        self._verdicts: dict[str, bool] = {}
        self._finished_count = 0  # inputs whose job has
        self._failure: TaskFailedError | None = None  # the first

    async def results(self) -> list[Any]:
        """Those that count, in the order of the inputs."""
        asking: set[asyncio.Task[list[dict[str, Any]]]] = set()
        judging: set[asyncio.Task[None]] = set()
        try:
            await self._send()
            while self._needs_more():
                if not asking and self._group.pending:
                    asking = {asyncio.ensure_future(run_async(self._group.wait_finished()))}
                await asyncio.wait(asking | judging, return_when=asyncio.FIRST_COMPLETED)
                for ended in [task for task in asking if task.done()]:
                    asking.clear()
                    judging |= {asyncio.ensure_future(self._evaluate(row)) for row in ended.result()}
                for judged in [task for task in judging if task.done()]:
                    judging.discard(judged)
                    judged.result()
            return [result for _, result in sorted(list(self._results.items())[: self._need])]
        finally:
            for task in (*asking, *judging):
                task.cancel()
            await asyncio.gather(*asking, *judging, return_exceptions=True)
            await run_async(self._group.close(self._verdicts), insist=True)

    async def _send(self) -> None:
        by_key: dict[str, list[int]] = {}
        for place, task in enumerate(self._tasks):
            by_key.setdefault(task["taskKey"], []).append(place)
        jobs = [self._tasks[places[0]] for places in by_key.values()]
        need = None if self._need is None else min(self._need, len(jobs))
        ids = await run_async(self._group.submit(jobs, need))
        self._input_indexes = dict(zip(ids, by_key.values(), strict=True))

    def _needs_more(self) -> bool:
        """Raises TaskFailedError when there will not be enough."""
        total, count = len(self._tasks), len(self._results)
        if self._need is None:
            return self._finished_count < total
        if count + total - self._finished_count < self._need:
            why = self._failure or TaskFailedError("too many results were not accepted")
            text = f"gather: {count} results, and {self._need} are needed: {why}"
            raise TaskFailedError(text, reason=why.reason) from self._failure
        return count < self._need

    async def _evaluate(self, job: Mapping[str, Any]) -> None:
        """Of one that has ended."""
        places = self._input_indexes[job["id"]]
        if job["state"] == "SUCCEEDED":
            result = job["outcome"]
            good = True if self._accept is None else self._accept(result, self._tasks[places[0]]["input"])
            good = bool(await good if inspect.isawaitable(good) else good)
            if good:
                self._results.update(dict.fromkeys(places, result))
            if self._accept is not None or self._need is not None:
                self._verdicts[job["id"]] = good
        else:
            error = job_error(job)
            if not isinstance(error, TaskFailedError):
                raise error  # the run has ended
            self._failure = self._failure or error
        self._finished_count += len(places)
        if self._progress is not None:
            self._progress(self._finished_count, len(self._tasks))


def _draw_progress_bar(done: int, total: int) -> None:
    if sys.stderr.isatty():
        full = _BAR_WIDTH * done // total
        end = "\n" if done == total else ""
        sys.stderr.write(f"\r[{'#' * full}{'.' * (_BAR_WIDTH - full)}] {done}/{total}{end}")
        sys.stderr.flush()
