"""The cluster's side of a `gather`: one task group, in few requests however many jobs it has.

Jobs are sent in batches. Who only wants to know when all have ended waits for the decision of the group, in one long
poll; who judges results waits for the ends of jobs, in one long poll for all of them. Verdicts go in one batch at the
end, with which what nobody wants any more is cancelled. So all results of 100 jobs cost 4 requests; judged one by one
they cost one each, and what it takes to hear of them, at most as many again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any

from runstate.batches import batch
from runstate.core import Space
from runstate.errors import AuthError, CursorExpiredError, StoppedError
from runstate.handles.polls import patiently
from runstate.handles.telling import make, tell
from runstate.transport import Reply, given
from runstate.verbs.jobs import ENDS, Address

HOLD_SECONDS = 25.0
LOOK_SECONDS = 1.0  # between two looks at all jobs, for those whose key does not let them see events
FEW = 10  # jobs that are looked at one by one
PAGE = 100  # results may be large
_TYPES = "task.succeeded,task.failed,task.cancelled,task.expired,group.finalized"

logger = logging.getLogger("runstate")


class Group:
    """For the private loop alone. open: ids of jobs whose end has not been told yet."""

    def __init__(self, space: Space, address: Callable[[], Coroutine[Any, Any, Address]], *, judged: bool) -> None:
        """address: where its jobs go. judged: whether somebody wants to know of each end as it comes."""
        self.open: set[str] = set()
        self._space = space
        self._address = address
        self._judged = judged
        self._watches = judged
        self._path = self._scope_id = ""
        self._cursor: str | None = None  # of the last event that was seen
        self._decided = False
        self._few = FEW  # that cost no more requests one by one than all pages

    async def begin(self, tasks: Sequence[Mapping[str, Any]], need: int | None) -> list[str]:
        """Send jobs; their ids, in their order. need: how many results decide it, None for the ends of all."""
        address = await self._address()
        body = {"parentScopeId": address.scope_id, "mailboxId": address.mailbox_id, "expectedMembers": len(tasks)}
        body |= {"condition": "ALL_TERMINAL"} if need is None else {"condition": "N_ACCEPTED", "threshold": need}

        async def take_back(made: Reply) -> None:
            await self._space.request("POST", f"/scopes/{made.body['scopeId']}/cancel")

        made = (await make(self._space, "/task-groups", body, take_back)).body
        self._path, self._scope_id = f"/task-groups/{made['groupId']}", made["scopeId"]
        if self._watches:
            await self._watch(0)  # from now on
        sent = await batch(self._space, [(f"{self._path}/tasks", {**task, **address.needs}) for task in tasks])
        ids = [answer["taskId"] for answer in sent]
        self.open.update(ids)
        self._few = max(FEW, len(ids) // PAGE)
        return ids

    async def ended(self) -> list[dict[str, Any]]:
        """Jobs that have ended and were not told yet, with their results. Waits until there are some."""
        while True:
            found = await self._wait()
            rows = [row for row in await self._rows(found) if row["state"] in ENDS] if found else []
            if rows:
                self.open.difference_update(row["id"] for row in rows)
                return rows

    async def end(self, verdicts: Mapping[str, bool]) -> None:
        """Say which results were accepted, and cancel what is left. Raises nothing."""
        if not self._path or (self._decided and not verdicts):
            return
        calls: list[tuple[str, dict[str, Any]]] = [
            (f"{self._path}/tasks/{job_id}/{'accept' if accepted else 'reject'}", {})
            for job_id, accepted in verdicts.items()
        ]
        calls.append((f"/scopes/{self._scope_id}/cancel", {}))  # changes nothing once the group is decided
        await tell(lambda: batch(self._space, calls), "what a gather has left over is not cancelled")

    # ------------------------------------------------------------------ waiting

    async def _wait(self) -> Collection[str]:
        """Those that may have ended. Raises StoppedError when the run has."""
        if self._watches:
            return await self._watch(HOLD_SECONDS)
        seconds = LOOK_SECONDS if self._judged else HOLD_SECONDS
        query = {"waitMs": round(seconds * 1000)}
        group = await self._read(self._path, query, seconds)
        self._decided = group["state"] == "FINALIZED"
        _require_run(group.get("outcomeReason"))
        return self.open if self._judged or self._decided else ()

    async def _watch(self, seconds: float) -> Collection[str]:
        query = {"scopeId": self._scope_id, "types": _TYPES, "limit": 1000, "waitSeconds": round(seconds)}
        query |= given(cursor=self._cursor)
        try:
            page = await self._read("/watch", query, seconds)
        except CursorExpiredError:
            self._cursor = None
            await self._watch(0)
            return self.open
        except AuthError as error:
            logger.debug("the ends of jobs are looked for: %s", error)
            self._watches = False
            return ()
        self._cursor = page["nextCursor"]
        for event in page["events"]:
            if event["type"] == "group.finalized":
                _require_run(event["payload"]["reason"])
        return {event["aggregate"]["id"] for event in page["events"]} & self.open

    async def _rows(self, ids: Collection[str]) -> list[dict[str, Any]]:
        if len(ids) <= self._few:
            return await asyncio.gather(*[self._read(f"/tasks/{job_id}") for job_id in ids])
        rows: list[dict[str, Any]] = []
        query = {"scopeId": self._scope_id, "limit": PAGE}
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
        return (await patiently(ask)).body


def _require_run(reason: str | None) -> None:
    """reason: of the group's decision."""
    if reason == "scope_cancelled":
        raise StoppedError("the run ended before there were enough results")
