"""Decide how an attempt at a durable job ends. Its calls, waits and watchers only report what has happened.

This module does no I/O and reads no clock. `sdk/fixtures/attempt-ends.json` specifies it for both SDKs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Any, Literal

from runstate._core.runtime import native
from runstate._core.runtime.signals import Flag
from runstate._core.work.verdicts import DELAY_SECONDS_MAX, RetryLater
from runstate.durable.history.rules import Record
from runstate.durable.state.restarts import LEFT_BEHIND, Restart

TARGETS_MAX = 256  # the cluster's limit for one postponement
# The estimate of the cluster's time varies by a second, so a deadline that has just passed can seem to be ahead again.
DUE_RESTART_SECONDS = 0.5

Target = Mapping[str, Any]  # one of the `waits` of a postponement
# A handler has "raised" if its error is no failure, but a wait, a refusal or a cancellation of its own.
HandlerEnd = Literal["returned", "failed", "raised", "interrupted"]


class Phase(IntEnum):
    """How far an attempt or one of its routines has come. No call starts from CLOSED on."""

    OPEN = auto()
    PAUSING = auto()  # a wait has found no message, and other branches continue
    CLOSED = auto()  # no further call may start
    INTERRUPTED = auto()  # the error that ends the attempt is known
    UNWINDING = auto()  # of a routine only: an interrupt may be the cause of an error or a cancellation in it


@dataclass(frozen=True, eq=False)
class Pause:
    """A wait that cannot end in this attempt.

    Attributes:
        resumes_at: Its deadline, by `clock.monotonic`.
        closes_at: Until when other branches may continue, by `Execution.now`.
        name: What it waits for.
        routines: The routines around it.
        start: Its record, if it waits for a message on one of the `topics`.
    """

    resumes_at: float
    closes_at: float
    name: str = ""
    routines: Sequence[object] = ()
    start: Record | None = None
    topics: Sequence[str] = ()


@dataclass(frozen=True)
class Decision:
    """How an attempt ends.

    Attributes:
        error: What it ends with, or None if the handler's own result or error stands.
        targets: The `waits` of its postponement, or None.
    """

    error: BaseException | None
    targets: Sequence[Target] | None = None


class AttemptEnd:
    """The facts that decide how one attempt ends. Any thread can use it.

    Attributes:
        closed: Wakes the waiting calls once no further call may start.
        interrupt: The error that ends the attempt, even if the handler catches `Interrupted` and returns.
        restart: What ends the attempt in place of a pause, or None.
        handler: How the handler has ended, or None.
        has_succeeded: Whether it has returned before anything else ended the attempt.
        targets: Those of the decision that `settle` has got.
    """

    def __init__(self, *, may_restart: bool, is_lost: Callable[[], bool] = lambda: False) -> None:
        """`may_restart` says whether the queue allows the job to start again although it has no message.

        `is_lost` returns whether the attempt was ended from outside, so that it can no longer pause.
        """
        self.closed = Flag()
        self.interrupt: BaseException | None = None
        self.restart: Restart | None = None
        self.handler: HandlerEnd | None = None
        self.has_succeeded = False
        self.targets: Sequence[Target] | None = None
        self._may_restart = may_restart
        self._is_lost = is_lost
        self._lock = native.Lock()
        self._pauses: dict[Pause, None] = {}
        self._deadlines: dict[object, float] = {}
        self._awaited: Sequence[Target] = ()
        self._kept_groups: list[str] = []

    @property
    def phase(self) -> Phase:
        if self.interrupt is not None:
            return Phase.INTERRUPTED
        if self.closed.is_set():
            return Phase.CLOSED
        return Phase.PAUSING if self._pauses else Phase.OPEN

    @property
    def pauses(self) -> list[Pause]:
        return list(self._pauses)

    @property
    def has_pause(self) -> bool:
        return bool(self._pauses)

    @property
    def is_pausing(self) -> bool:
        """Whether the attempt ends only because of its waits."""
        return bool(self._pauses) and self.interrupt is None and self.handler != "failed" and not self._is_lost()

    @property
    def is_postponed(self) -> bool:
        """Whether the interrupt only delays the job, so that it puts no outcome of a running call in doubt."""
        return isinstance(self.interrupt, RetryLater) and not isinstance(self.interrupt, Restart)

    @property
    def closes_at(self) -> float:
        """Until when other branches may continue after the first wait, by `Execution.now`."""
        with self._lock:
            return next((pause.closes_at for pause in self._pauses), math.inf)

    @property
    def kept_count(self) -> int:
        """The number of targets that only keep a group."""
        return len(self._kept_groups)

    def restarts_for_late_calls(self, *, has_appended: bool) -> bool:
        """Return whether the job starts again at once if a pause may have left a branch behind.

        Otherwise a lead that listens for questions while it plans would sleep before it has sent its sub-agents.
        """
        return self._may_restart and has_appended and self.interrupt is None

    # ------------------------------------------------------------------ events

    def note_pause(self, pause: Pause) -> None:
        with self._lock:
            self._pauses[pause] = None

    def withdraw(self, pauses: Iterable[Pause]) -> None:
        """Forget waits whose answers no code can read."""
        with self._lock:
            for pause in pauses:
                self._pauses.pop(pause, None)

    def note_job_ended(self) -> None:
        """Note that a wait for other jobs has ended beside a pause. Nothing else would wake the job for its branch."""
        self._may_restart |= self.has_pause

    def note_deadline(self, wait: object, at: float) -> None:
        """Limit a pause by the deadline of a wait that has none of its own, because the other wait cuts it off."""
        with self._lock:
            self._deadlines[wait] = at

    def forget_deadline(self, wait: object) -> None:
        with self._lock:
            self._deadlines.pop(wait, None)

    def note_awaited(self, targets: Iterable[Target]) -> None:
        """Note the unfinished jobs and groups of the waits that were open at the end."""
        self._awaited = list(targets)

    def keep_group(self, group_id: str) -> None:
        """Note a group from which a replay must read results."""
        self._kept_groups.append(group_id)

    def note_restart(self, restart: Restart) -> None:
        """Note that a pause would sleep through work that can be done now."""
        self.restart = restart

    def note_handler_end(self, how: HandlerEnd) -> None:
        self.has_succeeded = how == "returned" and self.phase is Phase.OPEN
        self.handler = how
        self.close()

    def close(self) -> None:
        """Let no further call start."""
        self.closed.set()

    def stop(self, cause: BaseException) -> None:
        """Close the attempt, and end it with an error."""
        with self._lock:
            self.interrupt = _prevailing(self.interrupt, cause)
        self.close()

    # ------------------------------------------------------------------ the decision

    def decide(self, now: float, *, is_overdue: bool, has_appended: bool, has_written: bool) -> Decision:
        """Return how the attempt ends. This changes nothing.

        Args:
            now: The time by `clock.monotonic`.
            is_overdue: Whether `closes_at` has passed.
            has_appended: Whether the attempt has recorded a call or an outcome.
            has_written: Whether it has added any record, even if only a note.
        """
        if self.has_succeeded:
            return Decision(None)
        # A failure takes precedence over a wait in another branch, or it would stay unreported until the wait ends.
        if self.handler == "failed":
            return Decision(self.interrupt)
        if not self._pauses:
            # Only a wait that has been withdrawn since can have interrupted the handler without a cause.
            has_no_cause = self.interrupt is None and self.handler != "raised"
            return Decision(Restart(LEFT_BEHIND) if has_no_cause else self.interrupt, self._targets())
        resumes_at = min(*(pause.resumes_at for pause in self.pauses), *self._deadlines.copy().values(), math.inf)
        ending: RetryLater
        if is_overdue and self.restarts_for_late_calls(has_appended=has_appended):
            ending = Restart(LEFT_BEHIND)
        elif self.restart is not None:
            ending = self.restart
        elif resumes_at <= now and not has_written:
            ending = Restart("the deadline of one of its waits has passed", DUE_RESTART_SECONDS)
        else:
            ending = RetryLater(min(max(resumes_at - now, 0), DELAY_SECONDS_MAX))
        return Decision(_prevailing(self.interrupt, ending), self._targets())

    def _targets(self) -> list[Target] | None:
        flags = {} if self.is_pausing else {"keepOnly": True}  # the end of a job must not shorten a RetryLater
        targets: list[Target] = [{"suspected": True, **each, **flags} for each in self._awaited]
        targets += [{"groupId": group_id, "keepOnly": True} for group_id in self._kept_groups]
        return targets[:TARGETS_MAX] if targets or self.is_pausing else None

    def settle(self, decision: Decision) -> None:
        """Make a decision final."""
        self.targets = decision.targets
        if decision.error is not None:
            self.stop(decision.error)


def _prevailing(first: BaseException | None, later: BaseException) -> BaseException:
    """The first cause counts, except that an error or a shorter wait replaces a wait."""
    seconds = later.seconds if isinstance(later, RetryLater) else -1
    return later if first is None or (isinstance(first, RetryLater) and seconds < first.seconds) else first
