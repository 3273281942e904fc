"""Connect the notes of `child_notes` to their routine, and let it wait for its jobs again if it may be polling them."""

from __future__ import annotations

from runstate._operations.consuming.delays import RetryLater
from runstate._operations.consuming.verdicts import failed_job_ids, follows_failed_job
from runstate._operations.durable.engine.early_errors import find_unread
from runstate._operations.durable.other_jobs.inferred.child_notes import Cause, ChildNotes
from runstate._operations.durable.state.restarts import UNFIT_RESULT, Restart
from runstate._operations.durable.state.routines import Results, Routine
from runstate._runtime.reporting import report

TRIAL_STALL_SECONDS = 3.0  # replaces `stall_seconds` for a new call after a late result, which the history may not fit
NOTE_STALL_SHARE = 0.5  # of `stall_seconds`, so that a note gives way before any other call finds the replay stuck


class InferredResults(Results):
    """What one pass through a routine infers from its notes."""

    def __init__(self, routine: Routine) -> None:
        execution = routine.execution
        self._routine = routine
        self._store = execution.store
        self.notes = ChildNotes(execution.store, routine.number, execution.task_id)
        if execution.check is not None:  # the history was recorded under the notes
            self.notes.cancel_trial()
        self.skipped = self.notes.on_trial

    def _lineage(self) -> list[InferredResults]:
        return [each.results for each in self._routine.lineage() if isinstance(each.results, InferredResults)]

    def is_on_trial(self) -> bool:
        return self.notes.has_deviated

    def prepare_start(self) -> None:
        if self.notes.lacks_room:
            self._store.warn_of_lost_notes()

    def note_progress(self) -> None:
        self.notes.has_withheld = False
        for results in self._lineage():
            if results.notes.end_trial():
                results.write()

    def write(self) -> None:
        if self._routine.replay.awaited is None:  # until then, a recorded call may still need the jobs that are open
            self.notes.write(ordered=self._routine.has_branches)

    def write_before_pause(self) -> None:
        if self.notes.has_unwritten_timeouts:  # or the replay would wait for those jobs again
            self.write()

    def _awaits_note(self) -> bool:
        awaited = self._routine.replay.awaited
        return awaited is not None and awaited.kind == "note"

    def limit_stall(self, seconds: float, *, is_live: bool) -> float:
        if self._awaits_note():
            return seconds * NOTE_STALL_SHARE
        may_not_fit = is_live and any(results.is_on_trial() for results in self._lineage())
        return min(seconds, TRIAL_STALL_SECONDS) if may_not_fit else seconds

    def give_way(self) -> bool:
        awaits_note = self._awaits_note()
        if awaits_note:
            self.give_up_order()
        return awaits_note

    def give_up_order(self) -> None:
        """Stop returning the results of other jobs in order, so that a note never makes a replay diverge."""
        self._routine.skip_notes()
        report(
            f"job {self._routine.execution.task_id} has not repeated its waits for other jobs in "
            "their recorded order, so a race between them may end differently. Make the same calls at every "
            "replay, and limit a wait with its own timeout=. If the handler is only slow, raise replay_timeout=."
        )

    def restore(self) -> bool:
        return any(results.notes.restore() for results in self._lineage())

    def after_error(self, error: BaseException, *, is_refusal: bool) -> Exception | None:
        """Apply the rules of forgetting."""
        if self._store.is_agent:
            self.notes.note_raised(failed_job_ids(error))
        if is_refusal:
            return None
        restart = self._decide(_cause_of(error), error)
        if isinstance(error, RetryLater):  # the routines around a step never see this error
            for outer in self._lineage()[1:]:
                outer._decide("busy step", error)
        return restart

    def _decide(self, cause: Cause, error: BaseException) -> Restart | None:
        routine = self._routine
        store = self._store
        decision = self.notes.decide(cause, is_early=find_unread(routine) is not None)
        if decision != "forget":
            return None if decision == "keep" else Restart(UNFIT_RESULT)
        if self.notes.forgets_past_message:
            report(
                f"job {routine.execution.task_id} raised after it had only replayed its history, so it waits again for "
                "the jobs that it had gone on without. A message that it has received, such as an approval, may not "
                "cover their results. To keep the first outcome, define its queue with `runstate.agent`."
            )
        if not isinstance(error, RetryLater):  # a step that has failed must run again
            store.discard(store.history.to_discard(routine.number, unanswered=routine.execution.unanswered))
        return Restart("it raised after a timeout")


def _cause_of(error: BaseException) -> Cause:
    if isinstance(error, RetryLater):
        return "postponement"
    return "failed job" if follows_failed_job(error) else "error"
