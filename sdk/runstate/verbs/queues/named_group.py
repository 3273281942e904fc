"""The task group behind `gather(name=)`, which outlives its caller so that another call can continue it.

Every caller submits all jobs, because the first may have died in between. A retried member continues as a task outside
the group. The group's events do not cover those tasks, so they are polled, a few at a time.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any

from runstate._session.session import Space
from runstate.errors import ConflictError
from runstate.verbs.jobs import TERMINAL_STATES, Address
from runstate.verbs.queues.gather_group import MAX_SINGLE_READS, Group

RETRIED_POLL_SECONDS = 1.0

_DIFFERENCES = {
    "mailboxId": "another queue",
    "fingerprint": "different inputs",
    "expectedMembers": "different inputs",
    "condition": "a different need=",
    "threshold": "a different need=",
}


def fingerprint(keys: Iterable[str]) -> str:
    """Return the digest of a set of task keys, as the TypeScript SDK computes it."""
    return hashlib.sha256(b"\n".join(sorted({key.encode(errors="replace") for key in keys}))).hexdigest()


class NamedGroup(Group):
    """A group that several calls share. It reports jobs in the order in which they ended."""

    def __init__(
        self, space: Space, address: Callable[[], Coroutine[Any, Any, Address]], name: str, *, incremental: bool
    ) -> None:
        """The group has no TTL, because its caller may return after a long wait."""
        super().__init__(space, address, incremental=incremental, ttl_ms=None)
        self.name = name
        self._parent_id = ""
        self._closes_early = False
        self._members: frozenset[str] = frozenset()
        self._missed_events = False
        self._retried: dict[str, None] = {}  # unfinished successors of members, least recently read first

    async def submit(self, tasks: Sequence[Mapping[str, Any]], need: int | None) -> list[dict[str, Any]]:
        await self.space.require_feature_level(3, "gather() with name=")
        sent = await super().submit(tasks, need)
        self._members = frozenset(self.pending)
        self._missed_events = not all(response["created"] for response in sent)
        return sent

    async def _create(self, body: dict[str, Any], tasks: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Create or join the group. An abandoned request is not undone, because another call may have joined."""
        self._parent_id = body["parentScopeId"]
        self._closes_early = "threshold" in body
        body |= {"name": self.name, "fingerprint": fingerprint(task["taskKey"] for task in tasks)}
        try:
            return (await self.space.request("POST", "/task-groups", body)).body
        except ConflictError as error:
            if "differs" not in error.details:
                raise
            differences = dict.fromkeys(_DIFFERENCES.get(field, field) for field in error.details["differs"])
            raise ConflictError(
                f"gather {self.name!r} already exists in this run with {' and '.join(differences)}. Repeat the first "
                "call to continue it, or use another name.",
                status=error.status,
                request_id=error.request_id,
                details=error.details,
            ) from error

    async def close(self, verdicts: Mapping[str, bool]) -> None:
        await super().close({job_id: good for job_id, good in verdicts.items() if job_id in self._members})

    async def _wait(self, seconds: float) -> list[dict[str, Any]]:
        if self._missed_events:
            self._missed_events = False
            return await self._ended(await self._fetch_tasks(self.pending))
        if rows := await self._ended(await self._fetch_tasks(list(islice(self._retried, MAX_SINGLE_READS)))):
            return rows
        if len(self._retried) == len(self.pending):
            await asyncio.sleep(RETRIED_POLL_SECONDS)
            return []
        return await self._ended(await super()._wait(RETRIED_POLL_SECONDS if self._retried else seconds))

    async def _ended(self, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return the latest generations that have ended, oldest first, and note the others that need polling."""
        retried = await asyncio.gather(*[self._follow(row) for row in rows if "retriedAs" in row])
        ended = []
        for row in (*(row for row in rows if "retriedAs" not in row), *retried):
            self._retried.pop(row["id"], None)
            if row["state"] in TERMINAL_STATES:
                ended.append(row)
            elif row["id"] not in self._members:
                self._retried[row["id"]] = None
        # A cancellation that the cluster has yet to record has no time.
        return sorted(ended, key=lambda row: ("endedAt" not in row, row.get("endedAt", ""), row["id"]))

    async def _follow(self, row: dict[str, Any]) -> dict[str, Any]:
        """Return a retried job's latest generation, which takes its place in `pending`."""
        old_id = row["id"]
        async with self._reading_details:
            while "retriedAs" in row:
                row = await self._read(f"/tasks/{row['retriedAs']}")
        self._retried.pop(old_id, None)
        self.pending.discard(old_id)
        self.pending.add(row["id"])
        return row

    async def _raise_if_run_ended(self, reason: str | None) -> None:
        """Check the caller's run, because another call that has enough results can cancel the group's own run."""
        if reason != "scope_cancelled":
            return
        if not self._closes_early or (await self._read(f"/scopes/{self._parent_id}"))["effective"] != "ACTIVE":
            await super()._raise_if_run_ended(reason)
