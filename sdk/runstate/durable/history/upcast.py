"""Read a history that began in an earlier format. No other module knows the fields that those had.

Steps, waits, model calls and outcomes have never changed. Only the notes on other jobs before format 5 are translated,
in memory and under their own numbers. The translation reads only the *old records*, which precede the first with a
`beganIn`, so it stays the same as the history grows.

This module does no I/O. `sdk/fixtures/upcast.json` specifies it for both SDKs.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any

from runstate.durable.history.rules import FORMAT, HANDLER, STARTS, History, Record, Replay, timeouts_of

NEVER = 1_000_000  # exceeds the number of any record
# Beyond either, the worker of a plain queue wrote no further notes on other jobs.
_HALF_OF_RECORDS = 5_000
_HALF_OF_BYTES = 8 << 20
_UNUSED_FIELDS = {"forgetsAfter", "restoredBy", "raised"}  # of notes that only the translation reads

Body = dict[str, Any]


@dataclass(frozen=True)
class Origin:
    """What the first workers of a history have left out, and a replay must therefore not expect.

    Attributes:
        format: The format in which the history began.
        last_old_record: The number of the last record that may follow an unrecorded wait for a job, or 0.
        job_ids: The jobs that the old notes name by an ID which no step has returned.
    """

    format: int = FORMAT
    last_old_record: int = 0
    job_ids: frozenset[str] = frozenset()

    @property
    def keys_sends_by_input(self) -> bool:
        """Whether the input alone was the key of a job that it has sent to an agent."""
        return self.format < 6

    @property
    def keys_once_by_arguments(self) -> bool:
        """Whether the keys of its `once` calls omit a framework's context and a function's captured values."""
        return self.format < 6

    @property
    def lacks_pool_calls(self) -> bool:
        """Whether it has no records of the calls in a thread pool, unless its queue asked for them."""
        return self.format < 6

    @property
    def has_bare_meter_calls(self) -> bool:
        """Whether it may make paid calls outside a step that are not recorded, and that every replay repeats."""
        return self.format < 6

    @property
    def has_uncharged_calls(self) -> bool:
        """Whether it may make paid calls that its meter cannot charge."""
        return self.format < 6

    @property
    def streams_every_call(self) -> bool:
        """Whether its stream also has the model calls that ask for no stream."""
        return self.format < 6

    @property
    def may_repeat_tools(self) -> bool:
        """Whether it may wait after a tool that is no step, which every replay runs again."""
        return self.format < 6

    @property
    def may_lose_changes(self) -> bool:
        """Whether its steps may change their arguments in a way that no replay restores."""
        return self.format < 6

    @property
    def may_send_lossy_inputs(self) -> bool:
        """Whether it may have sent an input that JSON changes, such as a dict with integer keys."""
        return self.format < 6

    @property
    def lacks_facts(self) -> bool:
        """Whether it has no notes of its events, `once` results, timers and child runs."""
        return self.format < 6

    @property
    def omits_recipients(self) -> bool:
        """Whether its messages to other jobs are identified without their recipients."""
        return self.format < 6

    @property
    def shares_named_gathers(self) -> bool:
        """Whether a named `gather` may have joined the group of another job."""
        return self.format < 6

    @property
    def keys_gathers_by_return_exceptions(self) -> bool:
        """Whether that option may be part of the identity of a `gather`."""
        return self.format < 6

    @property
    def may_catch_refused_jobs(self) -> bool:
        """Whether it may go on after it has received the failure of a job that a budget has refused."""
        return self.format < 6

    @property
    def lacks_results(self) -> bool:
        """Whether a wait for a job may have returned without a record. All waits for a job then share one count."""
        return self.format < 5

    @property
    def may_poll(self) -> bool:
        """Whether it began in a plain queue, where a routine could raise to look at a job again after a timeout."""
        return self.format < 4

    @property
    def lacks_further_servers(self) -> bool:
        """Whether it has no records of the model calls to the meter's further servers."""
        return self.format < 4

    @property
    def lacks_executor_calls(self) -> bool:
        """Whether it has no records of the calls in an event loop's default executor."""
        return self.format < 3


def read(records: Sequence[Record], imported: Collection[int]) -> tuple[list[Record], Origin]:
    """Return the records of a history in the current format, and its origin.

    Args:
        records: Those that are stored, in the order of their numbers.
        imported: The numbers of those that were appended before an import.
    """
    old = list(takewhile(lambda each: "beganIn" not in each.body, records))
    new = records[len(old) :]
    origin = Origin(new[0].body["beganIn"] if new else _first_format(old))
    if not (origin.lacks_results and old):
        return list(records), origin
    notes = _OldNotes(old, origin)
    bodies = notes.translate()
    translated = [replace(each, body=bodies[each.number]) if each.number in bodies else each for each in old]
    return [*translated, *new], Origin(origin.format, old[-1].number, notes.unsent_ids(imported))


def after_reopening(history: History, routine: int, replay: Replay) -> Record | None:
    """Return the record before which the waits for jobs must return, if a worker of format 5 has reopened a failure.

    It did so even after a clean-up step, which a replay then reaches only through the new result.
    """
    notes = history.notes_in(routine, "reopens")
    if not notes or notes[-1].number < history.last_start(routine):
        return None
    valid = history.valid_in(routine)
    place = max(each.place for each in valid if each.number >= notes[-1].number and "turn" in each.body)
    return next((each for each in valid if each.place > place and replay.find_due(each.number)), None)


def _first_format(old: Sequence[Record]) -> int:
    """Every call names it from format 3 on, and has a `job` from format 2 on. Without a call, the notes tell."""
    if (call := next((each for each in old if "key" in each.body), None)) is not None:
        return int(call.body.get("firstFormat", 2 if "job" in call.body else 1))
    fields = {field for each in old for field in each.body}
    if fields & {"awaits", "misses"}:
        return 5
    return 4 if fields & {"child", "timeouts"} else FORMAT


def _jobs_in(body: Mapping[str, Any]) -> list[str]:
    """Return the IDs of the jobs that an old record is about."""
    if "child" in body:
        return [body["child"]]
    if "deadline" in body:  # "TASK ATTEMPT JOB#CALL", unless it is that of a gather
        job_id = body["deadline"].split(" ", 2)[2].rpartition("#")[0]
        return [job_id] if job_id else []
    return list(dict.fromkeys([*body.get("timeouts", ()), *body.get("open", ())]))


def _sent_job(record: Record) -> str | None:
    """Return the ID of a job, if the record is the outcome of the step that has sent it."""
    if not (record.name.startswith("send:") and "value" in record.body):
        return None
    value = json.loads(record.body["value"])
    return str(value[0]) if isinstance(value, list) and value else None


@dataclass
class _Waits:
    """One routine's waits for one job, as far as their notes have been translated.

    Attributes:
        name: The job's name in the current format.
        calls: The number of the last wait that has a note.
        has_given_up: Whether a caller has given up. That was noted only once, so the later numbers are unknown.
        is_open: Whether the routine has gone on beside a wait since the job's last ending.
        replaced: The void failure whose turn the next ending takes, or None.
    """

    job_id: str
    name: str
    calls: int = 0
    has_given_up: bool = False
    is_open: bool = False
    replaced: Record | None = None


class _OldNotes:
    """The notes on other jobs among the old records of a history."""

    def __init__(self, old: Sequence[Record], origin: Origin) -> None:
        self._old = old
        self._history = History(old)
        self._origin = origin
        count = sum(1 + each.continuations for each in old)
        is_half_full = count > _HALF_OF_RECORDS or sum(each.size for each in old) > _HALF_OF_BYTES
        self._has_lost_endings = origin.may_poll and is_half_full
        self._routines = {each.number: each.parent for each in old if each.kind in STARTS}  # by their starts
        self._notes: defaultdict[tuple[int, str], list[Record]] = defaultdict(list)  # by routine and job ID
        self._endings: defaultdict[str, list[Record]] = defaultdict(list)
        self._sends: defaultdict[str, list[Record]] = defaultdict(list)
        self._trials: dict[int, int] = {}  # the number of the note with which a routine's trial began
        self._raised: set[tuple[int, str]] = set()  # the routine, and the ID of the failed task
        self._bodies: defaultdict[int, Body] = defaultdict(dict)
        for each in old:
            self._index(each)

    def _index(self, record: Record) -> None:
        body = record.body
        for job_id in _jobs_in(body):
            self._notes[record.parent, job_id].append(record)
        if "child" in body:
            self._endings[body["child"]].append(record)
        if (sent := _sent_job(record)) is not None:
            self._sends[sent].append(record)
        if "forgetsAfter" in body:
            self._trials.setdefault(record.parent, record.number)
        self._raised.update((record.parent, task_id) for task_id in body.get("raised", ()))

    def unsent_ids(self, imported: Collection[int]) -> frozenset[str]:
        """Return `Origin.job_ids`. An ID from before an import may now belong to an unrelated job."""
        current = (job_id for (_, job_id), notes in self._notes.items() if notes[-1].number not in imported)
        return frozenset(current).difference(self._sends)

    def translate(self) -> Mapping[int, Body]:
        """Return the new bodies by the numbers of their notes."""
        for (routine, job_id), notes in self._notes.items():
            waits = _Waits(job_id, self._name(routine, job_id, notes[0].number))
            for at, note in enumerate(notes):
                if "deadline" in note.body:
                    deadline = note.body["deadline"].replace(f" {job_id}#", f" {waits.name}#")
                    self._bodies[note.number] = {**note.body, "deadline": deadline}
                elif "child" in note.body:
                    later = next((each for each in notes[at + 1 :] if "deadline" not in each.body), None)
                    self._translate_ending(note, waits, later)
                else:
                    self._translate_misses(note, waits)
        return {each.number: {} for each in self._old if each.body.keys() & _UNUSED_FIELDS} | self._bodies

    def _name(self, routine: int, job_id: str, before: int) -> str:
        """Return the name that `RecordedResults.name_of` gives a job in a wait before a record."""
        for outcome in self._sends.get(job_id, ()):
            if outcome.parent == routine and outcome.number < before:
                return f"step {outcome.ends}"
        if routine == HANDLER or routine not in self._routines:
            return job_id
        return self._name(self._routines[routine], job_id, routine)

    def _translate_ending(self, note: Record, waits: _Waits, later: Record | None) -> None:
        """Without `awaits`, an ending answers no wait, and only stands in for a job that has been deleted."""
        body = self._bodies[note.number]
        body |= {field: note.body[field] for field in ("child", "task", "isReference") if field in note.body}
        if note.number > self._trials.get(note.parent, NEVER):  # nothing has acted on it
            return
        place = waits.replaced or note
        if note.body["task"]["state"] != "SUCCEEDED":
            if (until := self._answers_until(note, place, later)) is None:
                waits.replaced = place
                return
            body["answersUntil"] = until
        waits.calls += 1
        body["awaits"] = waits.name
        body["call"] = 0 if waits.has_given_up else waits.calls  # only that wait may give up the note's turn
        body["ordered"] = waits.is_open or bool(place.body.get("ordered"))
        if waits.replaced is not None:
            body["turn"] = waits.replaced.number
        elif not waits.is_open:  # a later worker may have written it after the calls that depend on it
            body["unplaced"] = True
        waits.replaced = None
        waits.is_open = False

    def _answers_until(self, failure: Record, place: Record, later: Record | None) -> int | None:
        """Return the last call before which a wait gets a failure, or None if the routine has since ignored it.

        `later` is the routine's next note on the job. In a plain queue, each retry has read a failed job again.
        """
        is_reopened = self._origin.may_poll and later is not None and later.generation != failure.generation
        if is_reopened or (failure.parent, failure.body["task"]["id"]) in self._raised:
            return None
        following = (each for each in self._history.records_in(failure.parent) if each.number > place.number)
        if later is None:
            calls = (each for each in following if "key" in each.body)
        else:  # only a start has made a failure final
            calls = (each for each in following if each.kind in STARTS and each.number < later.number)
        return max((each.number for each in calls), default=None)

    def _translate_misses(self, note: Record, waits: _Waits) -> None:
        """Add what a note says about one job's `timeouts`, and about its wait that was `open`."""
        body = self._bodies[note.number]
        body["ordered"] = bool(note.body.get("ordered"))
        misses = body.setdefault("misses", {})
        if (timeouts := note.body["timeouts"].get(waits.job_id)) is not None:
            first, waits.calls = timeouts
            misses[timeouts_of(waits.name)] = [first, waits.calls, None]
            if not waits.is_open:
                body["unplaced"] = True
        if (seconds := note.body["open"].get(waits.job_id)) is not None:
            waits.replaced = None
            waits.is_open = True
            body.setdefault("notBefore", {})[waits.name] = self._first_seen(waits.job_id, note)
            if seconds:
                waits.has_given_up = True
                misses[waits.name] = [waits.calls + 1, waits.calls + 1, seconds]

    def _first_seen(self, job_id: str, opened: Record) -> int:
        """Return the number of the note at which any routine has seen the end of a job that was open."""
        seen = (each.number for each in self._endings.get(job_id, ()) if each.number > opened.number)
        return next(seen, opened.number if self._has_lost_endings else NEVER)
