"""Create, update and pause the queues of a space. `runstate.handles.mailboxes` sends and receives through them."""

from __future__ import annotations

from typing import Any, Literal, TypedDict, cast

from runstate._core.resources import resource_settings
from runstate._core.resources.lookup import Resource, put_by_name
from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate.errors import ConflictError
from runstate.handles.tasks import TaskRequirements

Mode = Literal["WORK", "INBOX"]


class MailboxSettings(TypedDict):
    """The settings of a queue.

    Attributes:
        mode: `WORK` or `INBOX`.
        backlogLimit: The maximum number of unfinished messages and tasks, or `None`.
        maxAttempts: The maximum number of attempts for each message or task.
        retryDelaySeconds: The delay before the second attempt.
        deadLetter: Whether messages that fail permanently are kept as dead letters.
        requirements: The requirements of tasks that specify none of their own.
        paused: Whether delivery is paused.
    """

    id: str
    name: str
    mode: str
    backlogLimit: int | None
    maxAttempts: int
    retryDelaySeconds: int
    deadLetter: bool
    requirements: TaskRequirements | None
    createdAt: str
    paused: bool


class MailboxStatus(MailboxSettings):
    """The settings of a queue, and its message and task counts across all runs.

    Attributes:
        ready: Available for delivery.
        delayed: Waiting for a delay to pass.
        leased: Held by a worker.
        dead: Dead letters.
    """

    ready: int
    delayed: int
    leased: int
    dead: int


def queue_settings(response: Resource) -> MailboxSettings:
    """Return a response with `paused`, which the cluster omits if it is false."""
    return cast(MailboxSettings, {**response, "paused": response.get("paused", False)})


async def _update(space: Space, name: str, **settings: Any) -> MailboxSettings:
    return queue_settings(await resource_settings.update(space, "mailboxes", name, **settings))


async def _ensure(space: Space, name: str, mode: str | None, **settings: Any) -> MailboxSettings:
    found = queue_settings(await put_by_name(space, "mailboxes", name, drop_none(mode=mode, **settings)))
    if mode is not None and found["mode"] != mode.upper():
        text = (
            f"queue {name!r} already exists with mode={found['mode']!r}, not {mode!r}. "
            "A queue's mode cannot be changed; use another name."
        )
        raise ConflictError(text, status=409, details={"differs": ["mode"]})
    return found


class MailboxesAPI:
    """Creates, updates and pauses the queues of a space. Available as `rs.mailboxes`."""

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
        """Create a queue if it does not exist, and return its settings.

        For an existing queue, settings that are `None` are not checked.

        Args:
            name: The queue's name, unique in the space.
            mode: `WORK` (the default) for competing workers, or `INBOX` for one delivery at a time in each run, in FIFO
                order.
            backlog_limit: The maximum number of unfinished messages and tasks.
            max_attempts: The maximum number of attempts for each message or task, from 1 to 1000. Defaults to 5.
            retry_delay_seconds: The delay before the second attempt. It doubles with each further attempt, up to an
                hour. By default, retries are immediate.
            dead_letter: Whether to keep messages that fail permanently as dead letters. They are kept by default.
            requirements: The requirements of tasks that specify none of their own.

        Raises:
            ConflictError: The queue exists with different settings. `details["differs"]` lists them.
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
        return await run_call(call)

    async def update(
        self,
        name: str,
        *,
        backlog_limit: int | None = None,
        max_attempts: int | None = None,
        retry_delay_seconds: int | None = None,
        dead_letter: bool | None = None,
        requirements: TaskRequirements | None = None,
    ) -> MailboxSettings:
        """Change the given settings of a queue, and return its settings. They also apply to queued work.

        The arguments are those of `ensure`. `requirements` are replaced as a whole, and `{}` removes them. The mode
        cannot be changed. Requires the `resource_config` permission.

        Raises:
            NotFoundError: The queue or a required resource does not exist.
        """
        call = _update(
            self._space,
            name,
            backlogLimit=backlog_limit,
            maxAttempts=max_attempts,
            retryDelaySeconds=retry_delay_seconds,
            deadLetter=dead_letter,
            requirements=requirements,
        )
        return await run_call(call)

    async def pause(self, name: str) -> MailboxSettings:
        """Stop delivering from a queue in all runs, and return its settings.

        The queue still accepts work, and running jobs can finish. Deadlines and the timeouts of waiting callers still
        apply. Requires the `resource_config` permission.

        Raises:
            NotFoundError: The queue does not exist.
        """
        return queue_settings(await run_call(resource_settings.set_paused(self._space, name, paused=True)))

    async def resume(self, name: str) -> MailboxSettings:
        """Resume a paused queue, and return its settings. The requirements and errors are those of `pause`."""
        return queue_settings(await run_call(resource_settings.set_paused(self._space, name, paused=False)))


class BlockingMailboxesAPI(Blocking[MailboxesAPI]):
    """Blocking version of `MailboxesAPI`."""

    ensure = blocking(MailboxesAPI.ensure)
    update = blocking(MailboxesAPI.update)
    pause = blocking(MailboxesAPI.pause)
    resume = blocking(MailboxesAPI.resume)
