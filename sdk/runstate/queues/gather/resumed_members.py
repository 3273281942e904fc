"""Decide for which retry a reopened member of a durable job's own `gather` works.

A member that was cancelled with its lead is *resumed*, and behaves as if it had kept running. It does not get the time
of the lead's retry, or it would reopen the failures that it has already gone on without, and could change a result that
a person has approved. If it then fails, the retry reaches it, as it reaches any older job that fails late.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

from runstate.errors import NotFoundError
from runstate.queues.jobs.job import Task

# No failure is older than this. Without any time, the cluster would use that of the reopening.
NO_RETRY = "1970-01-01T00:00:00.000Z"


def failed_after_resuming(lead: Mapping[str, Any], member: Task) -> bool:
    """Return whether a member has failed without having worked for its lead's retry. `lead` is the lead's delivery."""
    if member["state"] != "FAILED" or not member.get("resent"):
        return False
    return bool(member["retriedAt"] < lead.get("retriedAt", NO_RETRY))


async def retry_times(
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
