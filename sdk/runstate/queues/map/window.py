"""The unfinished jobs of one batch in the cluster: send them, follow them until they end, and withdraw them.

The event cursor is taken before the first job is sent, and sending and watching take turns. So every job that a
submission reports as unfinished ends after the cursor. A job that had ended before is read instead.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import Any, NamedTuple, cast

from runstate._core.session.background_retry import send_with_retries
from runstate._core.session.batch import send_batch, submit_many
from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.work.job_context import until_attempt_ends
from runstate.errors import AuthError, ConflictError, CursorExpiredError, NotFoundError, RunstateError, ValidationError
from runstate.queues.jobs.job_status import TERMINAL_STATES, Task, failure_text
from runstate.queues.map.progress import PerRow
from runstate.queues.sending import Address, sender_fields
from runstate.runs.spending import read_pages

POLL_SECONDS = 1
PACE_SECONDS = 0.05  # between two watches, so that each covers many rows of a fast batch
SENDING_SECONDS = 5.0  # for which a batch that ends waits to learn the IDs of the jobs that it is sending
IDS_MAX = 128  # in one read
DRY_RUN_ATTEMPTS = 2  # for which a dry run waits, so that one passing error shows as no failure
WITHDRAWN = "row_withdrawn"
PROGRESS = "batch_progress"
_END_EVENTS = "task.succeeded,task.failed,task.cancelled,task.expired"


class Ended(NamedTuple):
    """The indexes of some rows, and their job or the error that kept it from being sent."""

    indexes: list[int]
    outcome: Task | Exception
    is_old: bool = False


class Window:
    """The jobs of one loop over a batch. Its coroutines run on the private loop.

    Attributes:
        retrying: The unfinished jobs of which an attempt has failed during the loop.
    """

    def __init__(self, space: Space, address: Address, *, retry_failed: bool) -> None:
        self.retrying: set[str] = set()
        self._space = space
        self._address = address
        self._place = {"scopeId": address.run.id, "mailboxId": address.mailbox_id}
        self._retry_failed = retry_failed
        self._pending = defaultdict[str, list[int]](list)  # the rows of each job; equal inputs share one
        self._unread: set[str] = set()  # the pending jobs that may have ended without a further event
        self._old: set[str] = set()  # those that had ended before they were sent
        self._ended: list[Ended] = []
        self._at_cap: dict[str, str] | None = None  # the refusal of a job that stays pending, although it has failed
        self._writing: asyncio.Future[None] | None = None
        self._cursor: str | None = None
        self._may_watch = True
        self._next_watch = 0.0

    def __len__(self) -> int:
        return len(self._pending)

    async def exchange(self, rows: Mapping[int, dict[str, Any]], *, wait: bool) -> list[Ended]:
        """Send new rows by their index, and return some that have ended. With `wait`, this may wait for a second."""
        with until_attempt_ends(self._address.mailbox_id):
            if self._cursor is None and self._may_watch:
                await self._watch(0)
            if rows:
                await self._write(self._send(rows))
            if len(self._pending) > len(self._unread):
                await self._watch(POLL_SECONDS if wait and not self._unread else 0)
            if tasks := await self._read_unread():
                await self._write(self._settle_all(tasks))
        ended = self._ended
        self._ended = []
        return ended

    async def activity(self, *, is_dry_run: bool = False) -> dict[str, Any]:
        """Return what the unfinished jobs are doing. Its `refusal` also covers those that have failed at a cap."""
        activity = await self._get(f"/scopes/{self._address.run.id}/activity")
        for failed in activity["retrying"]:
            if (job_id := failed["taskId"]) not in self._pending:
                continue
            self.retrying.add(job_id)
            if is_dry_run and failed["attempt"] >= DRY_RUN_ATTEMPTS:
                reason = f"a dry run does not wait for its next attempt after {failed['error']}"
                self._end({**failed, **self._place, "id": job_id, "state": "PENDING", "outcomeReason": reason})
        return {"refusal": self._at_cap, **activity}

    async def wake_retrying(self) -> None:
        """End the backoff of the jobs of earlier loops, because the cause of their errors may have been fixed."""
        await self.wake([failed["taskId"] for failed in (await self.activity())["retrying"]])

    async def spending(self) -> list[dict[str, Any]]:
        """Return the rows of the batch's spending."""
        query = {"scopeId": self._address.run.id, "by": "model", "period": "all"}
        rows, _ = await retry_transient(partial(read_pages, self._space, query))
        return rows

    async def wake(self, job_ids: Sequence[str]) -> None:
        await retry_transient(partial(send_batch, self._space, [(f"/tasks/{id}/wake", {}) for id in job_ids]))

    async def publish(self, progress: Mapping[str, Any]) -> None:
        """Emit the event from which the console shows the batch. The batch does not depend on it."""
        event = {"scopeId": self._address.run.id, "type": PROGRESS, "payload": progress}
        with suppress(RunstateError):
            await self._space.request("POST", "/events", event)

    async def last_per_row(self) -> PerRow | None:
        """Return what an earlier loop has measured, if its event can still be read."""
        run_id = self._address.run.id
        query = {"scopeId": run_id, "aggregate": f"scope:{run_id}", "types": PROGRESS, "order": "newest", "limit": 1}
        with suppress(AuthError):
            for event in (await self._get("/events", query))["events"]:
                return cast("PerRow | None", event["payload"]["data"].get("perRow"))
        return None

    async def withdraw(self) -> None:
        """Cancel the jobs that no worker has started. Never raises."""
        if self._writing is not None:
            await asyncio.wait([self._writing], timeout=SENDING_SECONDS)
            self._writing.cancel()
        calls = [(f"/tasks/{id}/cancel", {"ifUnstarted": True, "reason": WITHDRAWN}) for id in self._pending]
        await send_with_retries(partial(send_batch, self._space, calls), "failed to withdraw the rows of a batch")

    async def _write(self, call: Coroutine[Any, Any, None]) -> None:
        """Finish a request that starts jobs even if the caller is cancelled, because `withdraw` needs their IDs."""
        self._writing = asyncio.ensure_future(call)
        await asyncio.shield(self._writing)

    async def _send(self, rows: Mapping[int, dict[str, Any]]) -> None:
        sender = sender_fields(self._space)
        tasks = [self._address.fields_of(task) | sender for task in rows.values()]
        try:
            jobs = await retry_transient(partial(submit_many, self._space, "/tasks/submit-many", tasks, self._place))
        except ValidationError as error:  # one invalid row fails the whole request
            if len(rows) == 1:
                self._ended.append(Ended(list(rows), error))
            else:
                await asyncio.gather(*[self._send({index: task}) for index, task in rows.items()])
            return
        for index, job in zip(rows, jobs, strict=True):
            if job["state"] in TERMINAL_STATES and job["taskId"] not in self._pending:
                self._old.add(job["taskId"])
                self._unread.add(job["taskId"])
            self._pending[job["taskId"]].append(index)

    async def _watch(self, seconds: int) -> None:
        """Take the next endings from the run's events, or only get a cursor if there is none."""
        if not self._may_watch:
            await asyncio.sleep(seconds)
            self._unread.update(self._pending)
            return
        time = asyncio.get_running_loop().time
        if seconds:
            await asyncio.sleep(self._next_watch - time())
        query = {**self._place, "types": _END_EVENTS, "includeTasks": "true", "limit": 1000, "waitSeconds": seconds}
        try:
            page = await self._get("/watch", query | {"cursor": self._cursor}, seconds)
        except CursorExpiredError:
            self._cursor = None
            return
        except AuthError:  # the API key cannot read events
            self._may_watch = False
            return
        if self._cursor is None:
            self._unread.update(self._pending)
        self._cursor = page["nextCursor"]
        self._next_watch = 0.0 if page.get("more") else time() + PACE_SECONDS
        for event in page["events"]:
            if (job_id := event["aggregate"]["id"]) not in self._pending:
                continue
            if event["type"] == "task.succeeded" and "task" in event:
                self._end(event["task"])
            else:
                self._unread.add(job_id)  # an event has no traceback

    async def _read_unread(self) -> list[Task]:
        """Return those of the unread jobs that have ended."""
        tasks: list[Task] = []
        for ids in batched(sorted(self._unread), IDS_MAX, strict=False):
            query = {"ids": ",".join(ids)}
            while True:
                page = await self._get("/tasks", query)
                tasks += page["tasks"]
                if page["nextCursor"] is None:
                    break
                query["cursor"] = page["nextCursor"]
        if missing := self._unread.difference(task["id"] for task in tasks):
            raise NotFoundError(f"map: job {min(missing)} was deleted before its result was read; run the batch again")
        self._unread.clear()
        return [task for task in tasks if task["state"] in TERMINAL_STATES]

    async def _settle_all(self, tasks: Sequence[Task]) -> None:
        for task in tasks:
            if task["state"] == "SUCCEEDED":
                self._end(task)
        await asyncio.gather(*[self._settle(task) for task in tasks if task["state"] != "SUCCEEDED"])

    async def _settle(self, task: Task) -> None:
        """Follow the retry of a job that has no result, keep it until its budget is raised, or end its rows."""
        is_old = task["id"] in self._old
        is_refused = task["state"] == "FAILED" and task.get("cause", {}).get("code") == "INSUFFICIENT_BUDGET"
        successor = task.get("retriedAs")
        if task.get("outcomeReason") == WITHDRAWN or (is_old and (is_refused or self._retry_failed)):
            retry = partial(self._space.request_with_backoff, "POST", f"/tasks/{task['id']}/retry", {})
            with suppress(ConflictError):  # it cannot be retried, so its failure stands
                successor = (await retry_transient(retry)).body["taskId"]
        if successor is not None:
            self._pending[successor] += self._take(task["id"])
            self._unread.add(successor)
        elif is_refused and not is_old:
            self._at_cap = {"budget": "", **task["cause"], "message": failure_text(task)}
            self.retrying.discard(task["id"])
        else:
            self._end(task)

    def _end(self, task: Task) -> None:
        is_old = task["id"] in self._old
        self._ended.append(Ended(self._take(task["id"]), task, is_old))

    def _take(self, job_id: str) -> list[int]:
        """Forget a job, and return its rows."""
        for ids in (self._old, self._unread, self.retrying):
            ids.discard(job_id)
        return self._pending.pop(job_id)

    async def _get(self, path: str, query: Mapping[str, Any] | None = None, seconds: float = 0.0) -> dict[str, Any]:
        """Send a GET request, retrying through any outage, because the jobs continue in the meantime."""
        ask = partial(self._space.request, "GET", path, query=query, long_poll_seconds=seconds)
        return (await retry_transient(ask)).body
