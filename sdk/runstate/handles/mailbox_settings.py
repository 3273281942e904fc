"""The mailboxes of a space: made once, and found by name afterwards. What goes through them is in `mailboxes`."""

from __future__ import annotations

from typing import Any, Literal, TypedDict, cast

from runstate._runtime.loop import run_async, run_sync
from runstate._session.session import Space
from runstate._transport.retrying import drop_none, quote_segment
from runstate.errors import ConflictError
from runstate.handles.requirements import TaskRequirements

Mode = Literal["WORK", "INBOX"]


class MailboxSettings(TypedDict):
    """maxAttempts: deliveries of each message. deadLetter: whether those that failed for good are kept to look at."""

    id: str
    name: str
    mode: str
    backlogLimit: int | None
    maxAttempts: int
    retryDelaySeconds: int
    deadLetter: bool
    requirements: TaskRequirements | None
    createdAt: str


class MailboxStatus(MailboxSettings):
    """How many messages and tasks it has: ready for somebody, not yet to be handed out, with somebody, and failed."""

    ready: int
    delayed: int
    leased: int
    dead: int


async def _ensure(space: Space, name: str, mode: str | None, **settings: Any) -> MailboxSettings:
    reply = await space.request("PUT", f"/mailboxes/by-name/{quote_segment(name)}", drop_none(mode=mode, **settings))
    found = cast(MailboxSettings, reply.body)
    if mode is not None and found["mode"] != mode.upper():
        text = f"mailbox {name!r} exists with mode {found['mode']}, which cannot be changed"
        raise ConflictError(text, status=409, details={"differs": ["mode"]})
    return found


class MailboxesAPI:
    """The mailboxes of a space, for asynchronous code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def ensure(
        self,
        name: str,
        *,
        mode: Mode | None = None,
        backlog_limit: int | None = None,
        max_attempts: int | None = None,
        retry_delay_seconds: int | None = None,
        dead_letter: bool | None = None,
        requirements: TaskRequirements | None = None,
    ) -> MailboxSettings:
        """Create a mailbox, or check that the one of that name has these settings; those that are None may be any.

        mode: WORK (the default) for workers that compete, INBOX for one after the other in the order of arrival.
        backlog_limit: how many messages and tasks it holds that are not done. max_attempts: of each, 5 by default.
        retry_delay_seconds: until the second attempt; longer before each further one. requirements: of tasks that bring
        none of their own. Raises ConflictError, which says what differs.
        """
        call = _ensure(
            self._space,
            name,
            mode,
            backlogLimit=backlog_limit,
            maxAttempts=max_attempts,
            retryDelaySeconds=retry_delay_seconds,
            deadLetter=dead_letter,
            requirements=requirements,
        )
        return await run_async(call)


class BlockingMailboxesAPI:
    """The mailboxes of a space, for blocking code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    def ensure(
        self,
        name: str,
        *,
        mode: Mode | None = None,
        backlog_limit: int | None = None,
        max_attempts: int | None = None,
        retry_delay_seconds: int | None = None,
        dead_letter: bool | None = None,
        requirements: TaskRequirements | None = None,
    ) -> MailboxSettings:
        """As `MailboxesAPI.ensure`."""
        call = _ensure(
            self._space,
            name,
            mode,
            backlogLimit=backlog_limit,
            maxAttempts=max_attempts,
            retryDelaySeconds=retry_delay_seconds,
            deadLetter=dead_letter,
            requirements=requirements,
        )
        return run_sync(call)
