"""Note which of a routine's waits for jobs had *not* succeeded when it went on, and decide when to forget that.

`DESIGN.md` explains the rules, and `sdk/fixtures/other-jobs.json` specifies them for both SDKs.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any, Literal

from runstate._operations.durable.history.rules import STARTS, Record
from runstate._operations.durable.history.store import Store

REPEATED_DELAY_SECONDS_MAX = 2.0  # of a polling loop's own delays, which a replay repeats
BRIEF_WAIT_SECONDS = 1.0
_FORGOTTEN = (
    "goes on with the late result of a job that it had gone on without, because it raised afterwards, as if it were "
    "polling. To keep the first outcome, define its queue with `runstate.agent`. To poll, wait again in a loop."
)

# What has ended a routine: its own error or RetryLater, the RetryLater of a step in it, or another job's failure.
Cause = Literal["error", "postponement", "busy step", "failed job"]
Decision = Literal["keep", "forget", "restore"]


@dataclass
class _Timeouts:
    """The calls that have timed out on one job since the routine's last record.

    Attributes:
        last_quick: The last call that a replay reaches within `REPEATED_DELAY_SECONDS_MAX`.
        delay: The seconds that the routine has spent between the calls.
        ended_at: When the last one returned.
    """

    first: int
    last: int
    last_quick: int
    delay: float
    ended_at: float


class ChildNotes:
    """The notes of one pass through a routine. Hold the store's lock.

    Attributes:
        has_withheld: Whether a note has kept an ending from the routine, and the routine has made no progress since.
        on_trial: The notes that this pass ignores, to find out whether the routine polls their jobs.
        has_deviated: Whether one of those jobs has given this pass another answer than its note.
        raised: In an agent, the IDs of the tasks whose failures the routine has raised instead of handling them.
    """

    def __init__(self, store: Store, routine: int, task_id: str) -> None:
        self.has_withheld = False
        self.has_deviated = False
        self._store = store
        self._routine = routine
        self.raised: set[str] = {task_id for note in self._with("raised") for task_id in note.body["raised"]}
        self._task_id = task_id
        self._calls: Counter[str] = Counter()
        self._timeouts: dict[str, _Timeouts] = {}  # unwritten
        self._open: dict[str, float] = {}  # unwritten: the seconds after which the caller gave up, or 0
        self._notes: defaultdict[tuple[bool, str], list[Record]] = defaultdict(list)  # by (is imported, job ID)
        self._has_unrecorded_ending = False
        self._trial = next((each for each in self._with("forgetsAfter") if each.number > self._last_start()), None)
        self.on_trial = set(self._facts_of_trial())
        for note in self._facts_after(0):
            self._index(note)

    def _index(self, note: Record) -> None:
        for job_id in {*note.body["timeouts"], *note.body["open"]}:
            self._notes[note.number in self._store.imported, job_id].append(note)

    def _with(self, field: str) -> list[Record]:
        return self._store.history.notes_in(self._routine, field)

    def _facts_after(self, number: int) -> list[Record]:
        return [note for note in self._with("timeouts") if note.number > number]

    def _facts_of_trial(self) -> list[Record]:
        return [] if self._trial is None else self._facts_after(self._trial.body["forgetsAfter"])

    def _last_start(self) -> int:
        """Return the number of the routine's last step, wait or received message."""
        records = self._store.history.records_in(self._routine)
        return max((each.number for each in records if each.kind in STARTS or each.receives), default=0)

    def _find(self, field: str, job_id: str, *, on_trial: bool = False) -> list[tuple[Record, Any]]:
        found = []
        for is_imported, known_as in ((True, self._store.former_ids.get(job_id, "")), (False, job_id)):
            notes = [note for note in self._notes.get((is_imported, known_as), ()) if known_as in note.body[field]]
            found += [(note, note.body[field][known_as]) for note in notes if (note in self.on_trial) == on_trial]
        return found

    # ------------------------------------------------------------------ what a replay learns

    def id_for(self, first_id: str, latest_id: str) -> str:
        """Return the ID under which the waits of a handle are noted, given its first ID and its present one.

        The present one can differ in a replay, which skips the steps that have moved the handle to a retry. It counts
        only if it has notes already, because SDK 0.4.0 always used it.
        """
        has_notes = latest_id in self._store.children or (False, latest_id) in self._notes
        return latest_id if has_notes else first_id

    def count(self, job_id: str) -> int:
        """Return the number of a wait for a job that begins now."""
        self._calls[job_id] += 1
        return self._calls[job_id]

    def find_timeout(self, job_id: str, call: int, *, on_trial: bool = False) -> Record | None:
        """Return the note that says that a wait has timed out."""
        timeouts = self._find("timeouts", job_id, on_trial=on_trial)
        return next((note for note, (first, last) in timeouts if first <= call <= last), None)

    def find_open(self, job_id: str, after: int = 0) -> float | None:
        """If the routine went on beside a wait for the job, return the seconds after which its caller gave up, or 0.

        `after` is the number of the job's noted failure if it has been retried since, because older notes are stale.
        """
        return max((seconds for note, seconds in self._find("open", job_id) if note.number > after), default=None)

    def last_open(self, job_id: str, before: int) -> int | None:
        """Return the number of the last earlier note that says that the routine went on beside a wait for the job."""
        return max((note.number for note, _ in self._find("open", job_id) if note.number < before), default=None)

    def limit_timeout(self, job_id: str, call: int, seconds: float) -> float:
        """Return how long a wait may take. A step that is only busy must not wait for the whole timeout again."""
        is_brief = self._trial is not None and self._trial.body["isBrief"]
        has_timed_out = self.find_timeout(job_id, call, on_trial=True) is not None
        return min(seconds, BRIEF_WAIT_SECONDS) if is_brief and has_timed_out else seconds

    # ------------------------------------------------------------------ what the routine sees

    def note_open(self, job_id: str, abandoned_after: float = 0, after: int = 0) -> None:
        known = self.find_open(job_id, after)
        if known is None or (abandoned_after and not known):
            self._open[job_id] = max(abandoned_after, self._open.get(job_id, 0))

    def note_timeout(self, job_id: str, call: int, began_at: float, ended_at: float) -> None:
        self._open.pop(job_id, None)
        timeouts = self._timeouts.setdefault(job_id, _Timeouts(call, call, call, 0, began_at))
        timeouts.delay += max(began_at - timeouts.ended_at, 0)
        timeouts.ended_at = ended_at
        timeouts.last = call
        if timeouts.delay <= REPEATED_DELAY_SECONDS_MAX:
            timeouts.last_quick = call

    def note_ended(self, job_id: str) -> None:
        """Note that a wait has found its job ended or deleted, whether in the cluster or in a note."""
        self._open.pop(job_id, None)
        if (timeouts := self._timeouts.get(job_id)) is not None:
            timeouts.last = timeouts.last_quick  # or each replay of a loop that sleeps would take as long as the job
        self.has_deviated |= any(self._find(field, job_id, on_trial=True) for field in ("timeouts", "open"))

    def note_raised(self, task_ids: Collection[str | None]) -> None:
        """Let a retry of an agent reopen these failures, even if another branch has started a step since."""
        ended = {note.body["task"]["id"] for note in self._with("child")}
        if new := sorted(ended.intersection(task_ids) - self.raised):
            self._store.append("note", self._routine, {"raised": new})

    def note_unrecorded_ending(self) -> None:
        self._has_unrecorded_ending = True

    @property
    def has_unwritten_timeouts(self) -> bool:
        return bool(self._timeouts) or any(self._open.values())

    @property
    def lacks_room(self) -> bool:
        """Whether a replay will not learn all that the routine has seen."""
        return self._store.omits_child_notes and bool(self._timeouts or self._open or self._has_unrecorded_ending)

    def write(self, *, ordered: bool) -> None:
        """Append what has not been written. The next record is written after it, so the caller need not wait."""
        if not (self._timeouts or self._open) or self._trial is not None or self._store.omits_child_notes:
            return
        timeouts = {job_id: [each.first, each.last] for job_id, each in self._timeouts.items()}
        body = {"timeouts": timeouts, "open": self._open, "ordered": ordered and bool(timeouts)}
        self._index(self._store.append("note", self._routine, body)[0])
        self._timeouts = {}
        self._open = {}

    # ------------------------------------------------------------------ forgetting

    def decide(self, cause: Cause, *, is_early: bool) -> Decision:
        """Forget what the next pass may find out again, now that the routine has raised. Only this forgets a note.

        `is_early` says that the routine has not repeated all its steps and waits.
        """
        if is_early and self.restore():
            return "restore"
        may_poll = self.has_withheld and not is_early and cause != "failed job" and not self._store.is_agent
        stale = [] if cause == "busy step" else self._facts_after(self._last_start())
        self._store.discard(stale)
        starts_trial = may_poll and self._trial is None and self._start_trial(cause)
        # An early error restarts the job in the same attempt, and a timeout must count through that.
        starts_over = cause == "postponement" or (cause != "busy step" and not is_early)
        if starts_over or self._trial is not None:
            self._store.discard(self._with("deadline"))
        return "forget" if starts_trial or (may_poll and stale) else "keep"

    def _start_trial(self, cause: Cause) -> bool:
        """Put the notes that may be forgotten on trial, and return whether there are any."""
        kept_until = self._kept_until(cause)
        if not self._facts_after(kept_until):
            return False
        body = {"forgetsAfter": kept_until, "isBrief": cause == "busy step"}
        self._trial, _ = self._store.append("note", self._routine, body)
        return True

    def _kept_until(self, cause: Cause) -> int:
        """Return the number of the record before which nothing may be forgotten."""
        restored = [note.number for note in self._with("restoredBy") if note.body["restoredBy"] == self._task_id]
        has_failed_step = any(each.kind == "outcome" for each in self._store.history.tail(self._routine))
        is_own_error = cause == "postponement" or (cause == "error" and not has_failed_step)
        if is_own_error:
            return max(restored, default=0)
        # A step's error may be an outage, and an earlier step may have acted on the timeout through a closure.
        acted = self._last_finished_step() if cause == "error" else 0
        return max([*restored, acted, self._store.history.last_receipt()])

    def _last_finished_step(self) -> int:
        """Return the number of the routine's last step that has succeeded, or 0."""
        history = self._store.history
        steps = (each for each in history.records_in(self._routine) if each.kind == "step")
        return max((each.number for each in steps if (end := history.outcome_of(each)) and not end.failed), default=0)

    @property
    def forgets_past_message(self) -> bool:
        """Whether a received message, which may be an approval, has followed a note of the trial."""
        notes = self._facts_of_trial()
        return bool(notes) and notes[0].number < self._store.history.last_receipt()

    def end_trial(self) -> bool:
        """Keep the notes or the new answers, before a record that depends on them. Return whether a trial has ended."""
        if self._trial is None:
            return False
        if self.has_deviated:
            self._store.warn_of_plain_rule("forgotten timeout", _FORGOTTEN)
        self._close_trial(self.on_trial if self.has_deviated else ())
        # A second note on the same timeout would take a turn in the replay, but no call would ask for it.
        for job_id, timeouts in list(self._timeouts.items()):
            if self.find_timeout(job_id, timeouts.last) is not None:
                del self._timeouts[job_id]
        return True

    def restore(self) -> bool:
        """Return to the notes if the history does not fit the new answers. Return whether there were any."""
        if self._trial is None or not self.has_deviated:
            return False
        self.cancel_trial()
        self._store.append("note", self._routine, {"restoredBy": self._task_id})
        return True

    def cancel_trial(self) -> None:
        """Discard what the routine has learned during its trial, if it has one."""
        if (trial := self._trial) is not None:
            self._timeouts = {}
            self._open = {}
            learned = self._with("child") + self._with("deadline")
            self._close_trial([note for note in learned if note.number > trial.number])

    def _close_trial(self, discarded: Iterable[Record]) -> None:
        self._store.discard([*discarded, *self._with("forgetsAfter")])
        self._trial = None
        self.on_trial = set()
        self.has_deviated = False
        self._notes.clear()
        for note in self._facts_after(0):
            self._index(note)
