"""The task group behind one `gather` call: submit its jobs in bulk, and follow them until they end.

A call that only needs all jobs to end long-polls the group, and then lists the results. Any other watches events, which
carry the results. If the API key cannot read events, it polls. A job that was retried is replaced by its latest
generation, which runs in the group's parent run.

A named group outlives its caller, so that another call can continue it. Every caller submits all jobs, because the
first may have died in between. It also reopens the jobs that the group cancelled and, in a retried job, those that had
failed. That waits until the caller has seen all other outcomes, which may be enough to decide the call.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any, TypeVar

from runstate._core.runtime import tracing
from runstate._core.session.background_retry import create_or_undo, send_with_retries
from runstate._core.session.batch import send_batch, submit_many
from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.transport.retrying import Reply
from runstate._core.waits import deadlocks
from runstate._core.waits.deadlocks import Wait
from runstate._core.work.job_context import JobContext, confirm_attempt, job_in, until_attempt_ends
from runstate.durable.other_jobs import job_waits
from runstate.durable.state.attempt_end import TARGETS_MAX
from runstate.durable.state.routines import JobWait
from runstate.errors import AuthError, ConflictError, CursorExpiredError, NotFoundError, StoppedError
from runstate.queues.jobs.job_status import TERMINAL_STATES, Task
from runstate.queues.jobs.reopening import is_undoing, wait_for_undo
from runstate.queues.sending import Address, Locate, sender_fields

T = TypeVar("T")

LONG_POLL_SECONDS = 25.0
POLL_INTERVAL_SECONDS = 1.0  # between reads of all jobs, if the API key cannot read events
MAX_SINGLE_READS = 10  # more members than this, or all of them, are read by listing the group's tasks
PAGE_SIZE = 100  # small, because results may be large
_EVENT_TYPES = "task.succeeded,task.failed,task.cancelled,task.expired,group.finalized"
_DIFFERENCES = {
    "mailboxId": "another queue",
    "fingerprint": "different inputs",
    "expectedMembers": "different inputs",
    "condition": "a different need=",
    "threshold": "a different need=",
}
# No failure is older than this. Without any time, the cluster would use that of the reopening.
NO_RETRY = "1970-01-01T00:00:00.000Z"

logger = logging.getLogger("runstate")


class DeadlinePassedError(asyncio.TimeoutError):
    """The timeout of a call that has resumed after a pause is over."""


class Group:
    """The task group of one `gather` call. Use it only on the private loop.

    Attributes:
        space: The client's space.
        name: The name by which other calls can join the group, or None.
        pending: The IDs of the jobs that `next_ended` has not returned yet.
        retried: The IDs of the jobs that it has returned as failures, and whose successors it has followed since.
        id: The group's ID, once it has been created or joined.
        wait: The wait of a durable caller, or None.
        is_private: Whether the SDK chose the name, so that only the calling job needs the group.
    """

    def __init__(
        self,
        space: Space,
        locate: Locate,
        queue_name: str,
        name: str | None,
        ttl_ms: int | None,
        *,
        incremental: bool,
        wait: JobWait | None = None,
        is_private: bool = False,
    ) -> None:
        """Prepare a group without sending a request.

        Args:
            space: The client's space.
            locate: Resolves the run and queue for the jobs.
            queue_name: The queue's name.
            name: The group's name, or None.
            ttl_ms: The queue's TTL. A named group ignores it, because its caller may return after a long wait.
            incremental: Whether to report each job as it ends, instead of all when the group is finalized.
            wait: See the attributes.
            is_private: See the attributes.
        """
        self.space = space
        self.name = name
        self.pending: set[str] = set()
        self.retried: set[str] = set()
        self.wait = wait
        self.is_private = is_private
        self._watched: Wait | None = None
        self._min_ended = 0
        self._locate = locate
        self._queue_name = queue_name
        self._ttl_ms = ttl_ms if name is None else None
        self._incremental = incremental
        self.id = self._scope_id = self._parent_id = self._watched_id = self._queue_id = ""
        self._members: frozenset[str] = frozenset()
        self._successors: set[str] = set()
        self._failed: set[str] = set()  # with a threshold, the failures whose retries it watches for
        self._following = asyncio.Lock()
        self._inputs: dict[str, Any] = {}  # by task key, if jobs can be reopened
        self._reopenable: list[Task] = []
        self._cursor: str | None = None  # of the last event received
        self._may_watch = True
        self._missed_events = self._finalized = self._has_threshold = False
        self._detailed: set[bool] = set()  # for each failure that was read in full, whether a budget refused it
        self._reading = asyncio.Semaphore(MAX_SINGLE_READS)

    async def join(self, tasks: Sequence[Mapping[str, Any]], need: int | None) -> Address:
        """Like `submit`, without submitting the jobs. Return their destination."""
        address = await self._locate()
        self._parent_id, self._queue_id, self._has_threshold = address.run.id, address.mailbox_id, need is not None
        body = {"parentScopeId": address.run.id, "mailboxId": address.mailbox_id, "expectedMembers": len(tasks)}
        body |= {"condition": "ALL_TERMINAL"} if need is None else {"condition": "N_ACCEPTED", "threshold": need}
        body |= drop_none(ttlMs=self._ttl_ms)
        if need is None and (caller := job_in(self.space)) is not None:
            body["callerTaskId"] = caller.delivery.message["taskId"]
        if self._owner() is not None:
            body["cancelWithOwner"] = True
            if self.wait is not None:
                body["ownerStep"] = self.wait.routine.number
                body["cancelWithStep"] = True
        created = await self._create(body, tasks)
        self.id, self._finalized = created["groupId"], created["state"] == "FINALIZED"
        self._scope_id = self._watched_id = created["scopeId"]
        return address

    async def submit(self, tasks: Sequence[Mapping[str, Any]], need: int | None) -> None:
        """Create or join the group, and submit the jobs.

        Args:
            tasks: The request fields of each job.
            need: The number of accepted results that finalizes the group, or None to wait for all jobs.
        """
        with until_attempt_ends():
            address = await self.join(tasks, need)
            await self._confirm_owner()
            if self._incremental and not self._finalized:
                await self._watch()  # get a cursor before any job can end
        # A full backlog makes this wait for jobs too.
        with until_attempt_ends(self._queue_id), tracing.send_span(self._queue_name, len(tasks)):
            sender = sender_fields(self.space)
            fields = [address.fields_of(task) | sender for task in tasks]
            sent = await self._as_owner(submit_many(self.space, f"/task-groups/{self.id}/tasks/submit-many", fields))
        self.pending.update(response["taskId"] for response in sent)
        self._members = frozenset(self.pending)
        if self.name is not None:
            needs_each = self._incremental or self._finalized or self._is_retry
            self._missed_events = needs_each and not all(response["created"] for response in sent)
            self._inputs = {task["taskKey"]: task["input"] for task in tasks}

    def _owner(self) -> JobContext | None:
        """Return the calling job, if the group is cancelled with it."""
        return job_in(self.space) if self.is_private else None

    async def _confirm_owner(self) -> None:
        """Raise if the calling job has ended. A cancellation reaches only the groups that a job had by then."""
        if (owner := self._owner()) is not None:
            task = await self._read(f"/tasks/{owner.delivery.message['taskId']}")
            await confirm_attempt(is_in_doubt=task["state"] != "RUNNING")

    async def _as_owner(self, write: Awaitable[T]) -> T:
        """Add or reopen members. A refusal can be the first sign that the calling job was retried from a step."""
        try:
            return await write
        except ConflictError:
            await self._confirm_owner()
            raise

    async def _create(self, body: dict[str, Any], tasks: Sequence[Mapping[str, Any]]) -> Mapping[str, Any]:
        async def undo(created: Reply) -> None:
            await self.space.request("POST", f"/scopes/{created.body['scopeId']}/cancel")

        if self.name is not None:
            return await _create_or_join(self.space, self.name, body, [task["taskKey"] for task in tasks])
        return (await create_or_undo(self.space, "/task-groups", body, undo)).body

    async def next_ended(self, min_ended: int, seconds: float) -> list[Task]:
        """Wait until some pending jobs have ended, and return them with their results, oldest first.

        The list can be empty if `retried` has grown.

        Both arguments serve only deadlock detection and a pause: the number of jobs that must end before the `gather`
        can return, and the rest of its timeout.
        """
        self._min_ended = min_ended
        ended: list[Task] = []
        retries = len(self.retried)
        with until_attempt_ends(self._queue_id):
            while not ended and len(self.retried) == retries:
                await self._reopen()
                for job in await self._wait_for_ends(seconds):
                    (self._reopenable if self._can_reopen(job) else ended).append(job)
        # A cancellation that the cluster has yet to record has no time. One with a failure's time follows from it.
        ended.sort(key=lambda job: (job.get("endedAt", "~"), job["state"] == "CANCELLED", job["id"]))
        # The cause of the call's error needs its traceback. It is the first budget refusal, or else the first failure.
        for index, job in enumerate(ended):
            if job["state"] == "FAILED" and (refused := "cause" in job) not in self._detailed:
                self._detailed.add(refused)
                ended[index] = await self.with_details(job)
        self.pending.difference_update(job["id"] for job in ended)
        if self._has_threshold:
            self._failed.update(job["id"] for job in ended if job["state"] != "SUCCEEDED")
        return ended

    async def with_details(self, job: Task) -> Task:
        """Return a failed job with its input and traceback, which a list of tasks omits."""
        return job if job["state"] != "FAILED" or "input" in job else await self._read_task(job["id"])

    async def close(self, verdicts: Mapping[str, bool], *, missed: bool) -> None:
        """Send the verdict on each job ID, and cancel the remaining jobs. Never raises.

        If a named call has `missed` its `need`, it cancels them one by one, so that a retry can reopen them. The end of
        the group's run would look like a person's stop.
        """
        calls: list[tuple[str, Mapping[str, Any]]] = []
        unneeded = self.pending & self._successors if self._inputs else set()
        if self.id and not self._finalized:
            calls += [
                (f"/task-groups/{self.id}/tasks/{job_id}/{'accept' if accepted else 'reject'}", {})
                for job_id, accepted in verdicts.items()
                if job_id in self._members
            ]
            if missed and self._inputs:
                unneeded = self.pending
            else:
                calls.append((f"/scopes/{self._scope_id}/cancel", {}))  # a no-op if the verdicts finalize the group
        await self._cancel(unneeded, calls)

    async def cancel_pending(self) -> None:
        """Cancel the remaining jobs, so that a retry of the caller can reopen them. Never raises."""
        await self._cancel(self.pending, [])

    async def _cancel(self, unneeded: Collection[str], calls: list[tuple[str, Mapping[str, Any]]]) -> None:
        calls += [(f"/tasks/{job_id}/cancel", {"byGroup": True}) for job_id in unneeded]
        await send_with_retries(
            lambda: send_batch(self.space, calls), "failed to cancel the remaining jobs of a gather"
        )

    # ------------------------------------------------------------------ replaced jobs

    @property
    def _is_retry(self) -> bool:
        return (caller := job_in(self.space)) is not None and bool(caller.retry_fields)

    async def follow_retried(self, failed_ids: Collection[str]) -> None:
        """Make the successors of failed jobs pending, and add the jobs that have one to `retried`."""
        if not failed_ids or not (self._incremental or self._is_retry):  # in the latter case, all have just been read
            return
        with until_attempt_ends(self._queue_id):
            async with self._following:  # or a successor that has ended meanwhile could become pending again
                jobs = await self._read_tasks(set(failed_ids) - self.retried, may_be_gone=True)
                retried = [job for job in jobs if "retriedAs" in job]
                await self._latest(retried)
                self.retried.update(job["id"] for job in retried)
                self._failed -= self.retried
                self._missed_events |= bool(retried)

    def _can_reopen(self, job: Task) -> bool:
        if not self._inputs:
            return False
        if job.get("outcomeReason") == "group_finalized":
            return True
        if (caller := job_in(self.space)) is None:
            return False
        return caller.reopens_job(job) or (self.is_private and _failed_after_resuming(caller.delivery.message, job))

    async def _retry_fields(self, jobs: Sequence[Task]) -> list[dict[str, Any]]:
        """Return the fields that say for which retry each job is reopened."""
        caller = job_in(self.space)
        if caller is None or not self.is_private:
            return [{} if caller is None else caller.retry_fields] * len(jobs)
        times = await _retry_times(caller.delivery.message, jobs, self._read_task, has_need=self._has_threshold)
        return [{"retriedAt": time} for time in times]

    async def _reopen(self) -> None:
        jobs, self._reopenable = self._reopenable, []
        calls = [
            (f"/tasks/{job['id']}/reopen", {"input": self._inputs[job["taskKey"]], **retry})
            for job, retry in zip(jobs, await self._retry_fields(jobs), strict=True)
        ]
        for job, successor in zip(jobs, await self._send_after_undo(calls), strict=True):
            self._replace(job["id"], successor["taskId"], self._parent_id)
            self._missed_events |= not successor["created"]

    async def _send_after_undo(self, calls: Sequence[tuple[str, Mapping[str, Any]]]) -> list[dict[str, Any]]:
        """Send requests that reopen jobs. Repeat them while a failure hook is undoing the steps of one."""
        while True:
            try:
                return await self._as_owner(send_batch(self.space, calls))
            except ConflictError as refusal:
                if not is_undoing(refusal):
                    raise
                seconds = job_waits.seconds_left(self.wait) if self.wait and self.wait.is_resumed else math.inf
                if seconds == 0:
                    raise DeadlinePassedError from None
                until = asyncio.get_running_loop().time() + seconds
                await wait_for_undo(self.space, refusal, self.wait, until, [{"groupId": self.id, "keepOnly": True}])

    async def _latest(self, jobs: list[Task]) -> list[Task]:
        """Return the latest generation of each job."""

        async def follow(job: Task) -> Task:
            first_id = job["id"]
            while "retriedAs" in job:
                job = await self._read_task(job["retriedAs"])
            self._replace(first_id, job["id"], job["scopeId"])
            return job

        latest = await asyncio.gather(*[follow(job) for job in jobs if "retriedAs" in job])
        return [job for job in jobs if "retriedAs" not in job] + latest

    def _replace(self, old_id: str, new_id: str, scope_id: str) -> None:
        """Follow a successor instead of a job. The group does not wait for it, but its run's events include it."""
        self.pending.discard(old_id)
        self.pending.add(new_id)
        self._successors.add(new_id)
        self._watched_id, self._incremental = scope_id, True

    # ------------------------------------------------------------------ waiting

    async def _wait_for_ends(self, seconds: float) -> list[Task]:
        """Return some pending jobs that have ended, or none if the call is now blocked on something else."""
        ended: list[Task] = []
        retries = len(self.retried)
        with deadlocks.waiting(self.space, target := self._wait_target(), seconds) as self._watched:
            while not ended and target == self._wait_target() and len(self.retried) == retries:
                ended = [job for job in await self._latest(await self._wait()) if job["state"] in TERMINAL_STATES]
        return ended

    def _wait_target(self) -> dict[str, Any]:
        """Return what the call is blocked on. The group omits successors, so one that must end stands in for it."""
        if self._min_ended >= len(self._members) and (successors := self.pending & self._successors):
            return {"taskId": min(successors)}
        return {"groupId": self.id, "minEnded": self._min_ended}

    def _wake_targets(self) -> list[dict[str, Any]]:
        """Return the `waits` of a pause. None of them has been seen to be over, or the job would restart forever."""
        members = set() if self._finalized else self.pending & self._members
        others = sorted(self.pending - members)
        group: dict[str, Any] = {"groupId": self.id, **({} if members else {"keepOnly": True})}
        if not self._has_threshold:  # all must end, so one at a time is enough
            return self._following_also([group] if members else [group, {"taskId": others[0]}], others)
        next_end = len(self._members) - len(members) + 1
        if members:
            group["minEnded"] = next_end if self._successors else max(next_end, self._min_ended)
        alternatives = [group, *({"taskId": job_id} for job_id in others)]
        targets = [{**each, "suspected": True} for each in alternatives] if others else alternatives
        return self._following_also(targets, sorted(self._failed))

    def _following_also(self, targets: list[dict[str, Any]], job_ids: Sequence[str]) -> list[dict[str, Any]]:
        """Add the jobs that the cluster must keep and show, and whose retry ends the pause, to the last target."""
        if not job_ids:
            return targets
        return [*targets[:-1], {**targets[-1], "followedTaskIds": job_ids[:TARGETS_MAX]}]

    async def _block(self, poll: Coroutine[Any, Any, T]) -> T:
        """Run a long poll, during which a durable caller can pause."""
        if self.wait is None:
            return await poll
        seconds = job_waits.seconds_left(self.wait) if self.wait.is_resumed else None
        try:
            return await job_waits.block(
                self.wait, self._watched, self._wake_targets(), asyncio.wait_for(poll, seconds)
            )
        except TimeoutError:
            if seconds is None:
                raise
            raise DeadlinePassedError from None

    async def _wait(self) -> list[Task]:
        """Wait once, and return pending jobs that may have ended. Raises StoppedError if the run has ended."""
        if self._missed_events:
            await self.follow_retried(self._failed)
            self._missed_events = False
            return await self._read_tasks(self.pending)
        if self._incremental and self._may_watch:
            self._missed_events = self._cursor is None
            return await self._watch()
        if self._finalized:  # the long poll would return at once
            await self._block(asyncio.sleep(POLL_INTERVAL_SECONDS))
        seconds = POLL_INTERVAL_SECONDS if self._incremental else LONG_POLL_SECONDS
        group = await self._read(f"/task-groups/{self.id}", {"waitMs": round(seconds * 1000)}, seconds)
        if group["state"] == "FINALIZED":
            await self._note_finalized(group["outcomeReason"])
        await self.follow_retried(self._failed)
        return await self._read_tasks(self.pending) if self._incremental or self._finalized else []

    async def _watch(self) -> list[Task]:
        """Wait for the events after the cursor, or only get a cursor if there is none."""
        seconds = 0.0 if self._cursor is None else LONG_POLL_SECONDS
        types = f"{_EVENT_TYPES},task.resubmitted" if self._failed else _EVENT_TYPES
        query = {"scopeId": self._watched_id, "types": types, "limit": 1000, "waitSeconds": round(seconds)}
        query |= drop_none(includeTasks="true", cursor=self._cursor)
        try:
            page = await self._read("/watch", query, seconds)
        except CursorExpiredError:
            self._cursor = None
            return []
        except AuthError as error:
            logger.debug("gather: failed to watch events, polling the jobs instead: %s", error)
            self._may_watch = False
            return []
        self._cursor = page["nextCursor"]
        events = {event["aggregate"]["id"]: event for event in page["events"]}
        if self.id in events:
            await self._note_finalized(events[self.id]["payload"]["reason"])
        if retried := self._failed.intersection(events):
            await self.follow_retried(retried)
            self._missed_events = True
            return []  # a successor may have ended before these jobs, and a replay would evaluate it first
        ended = {job_id: event.get("task") for job_id, event in events.items() if job_id in self.pending}
        missing = {job_id for job_id, job in ended.items() if job is None}
        return [job for job in ended.values() if job is not None] + await self._read_tasks(missing)

    async def _note_finalized(self, reason: str) -> None:
        """Raise StoppedError if the run has ended. Another call with enough results can cancel a named group's run."""
        self._finalized = True
        if reason != "scope_cancelled":
            return
        is_shared = self.name is not None and self._has_threshold
        if not is_shared or (await self._read(f"/scopes/{self._parent_id}"))["effective"] != "ACTIVE":
            raise StoppedError("gather: the run ended before enough results arrived")

    async def _read_tasks(self, ids: Collection[str], *, may_be_gone: bool = False) -> list[Task]:
        async def read(job_id: str) -> Task | None:
            with suppress(NotFoundError) if may_be_gone else nullcontext():
                return await self._read_task(job_id)
            return None

        listed = self._members.intersection(ids)
        wants_all = len(listed) == len(self._members) > 1
        if not wants_all and len(listed) <= max(MAX_SINGLE_READS, len(self._members) // PAGE_SIZE):
            listed = frozenset()
        jobs = list(filter(None, await asyncio.gather(*[read(job_id) for job_id in ids if job_id not in listed])))
        query = {"scopeId": self._scope_id, "limit": PAGE_SIZE}
        while listed:
            page = await self._read("/tasks", query)
            jobs += [job for job in page["tasks"] if job["id"] in listed]
            if page["nextCursor"] is None:
                break
            query["cursor"] = page["nextCursor"]
        return jobs

    async def _read_task(self, job_id: str) -> Task:
        async with self._reading:
            return await self._read(f"/tasks/{job_id}")

    async def _read(
        self, path: str, query: Mapping[str, Any] | None = None, long_poll_seconds: float = 0.0
    ) -> dict[str, Any]:
        """Send a GET request, retrying through any outage, because the jobs continue in the meantime."""
        ask = partial(self.space.request, "GET", path, query=query, long_poll_seconds=long_poll_seconds)
        reading = retry_transient(ask)
        return (await (self._block(reading) if long_poll_seconds else reading)).body


# ------------------------------------------------------------------ named groups


async def _create_or_join(space: Space, name: str, body: Mapping[str, Any], keys: Iterable[str]) -> Mapping[str, Any]:
    """Return the group. An abandoned request is not undone, because another call may have joined."""
    fields = {**body, "name": name, "fingerprint": fingerprint(keys)}
    caller = job_in(space)
    if caller is not None and "originId" in caller.delivery.message:  # what `consume` receives has none
        job = caller.delivery.message
        fields |= {"ownerKey": job["taskKey"], "ownerId": job["originId"]}
        fields["ownerOnly"] = not caller.origin.shares_named_gathers
    try:
        return (await space.request("POST", "/task-groups", fields)).body
    except ConflictError as error:
        if "differs" not in error.details:
            raise
        differences = dict.fromkeys(_DIFFERENCES.get(field, field) for field in error.details["differs"])
        raise ConflictError(
            f"gather {name!r} already exists in this run with {' and '.join(differences)}. Repeat the first call to "
            "continue it, or use another name.",
            status=error.status,
            request_id=error.request_id,
            details=error.details,
        ) from error


def fingerprint(keys: Iterable[str]) -> str:
    """Return the digest of a set of task keys, as the TypeScript SDK computes it."""
    return hashlib.sha256(b"\n".join(sorted({key.encode(errors="replace") for key in keys}))).hexdigest()


# ------------------------------------------------------------------ resumed members
#
# These functions decide for which retry a reopened member of a durable job's own `gather` works.
#
# A member that was cancelled with its lead is *resumed*, and behaves as if it had kept running. It does not get the
# time of the lead's retry, or it would reopen the failures that it has already gone on without, and could change a
# result that a person has approved. If it then fails, the retry reaches it, as it reaches any older job that fails
# late.


def _failed_after_resuming(lead: Mapping[str, Any], member: Task) -> bool:
    """Return whether a member has failed without having worked for its lead's retry. `lead` is the lead's delivery."""
    if member["state"] != "FAILED" or not member.get("resent"):
        return False
    return bool(member["retriedAt"] < lead.get("retriedAt", NO_RETRY))


async def _retry_times(
    lead: Mapping[str, Any], members: Sequence[Task], read: Callable[[str], Awaitable[Task]], *, has_need: bool
) -> list[str]:
    """Return the `retriedAt` with which to reopen each member. `read` returns the job with an ID."""
    retried_at = lead.get("retriedAt", NO_RETRY)
    # A call that misses a numeric `need` cancels its other members too. The retry of its failed lead reaches those.
    maybe_unneeded = {
        each["id"]
        for each in members
        if has_need and each["state"] == "CANCELLED" and each.get("endedAt", retried_at) < retried_at
    }
    cancellations = await _cancellation_times(lead, read) if maybe_unneeded else []

    def retry_time(member: Task) -> str:
        if member["state"] == "FAILED":  # the cluster reopens only a job that is older than this time
            after_creation = datetime.fromisoformat(member["createdAt"]) + timedelta(milliseconds=1)
            return max(datetime.fromisoformat(retried_at), after_creation).isoformat()
        is_resumed = member["id"] not in maybe_unneeded or any(
            member["createdAt"] <= at <= member["endedAt"] for at in cancellations
        )
        return str(member.get("retriedAt", NO_RETRY) if is_resumed else retried_at)

    return [retry_time(member) for member in members]


async def _cancellation_times(lead: Mapping[str, Any], read: Callable[[str], Awaitable[Task]]) -> list[str]:
    """Return when earlier generations of the lead were cancelled, as far as they have not been purged."""
    times = []
    with suppress(NotFoundError):
        while "retryOf" in lead:
            lead = await read(lead["retryOf"])
            if lead["state"] == "CANCELLED":
                times.append(lead["endedAt"])
    return times
