"""Read a history that began in format 1 to 4 as one of format 5. No other module knows the earlier notes.

Steps, waits, model calls and outcomes have never changed. Only the notes on other jobs are translated, in memory. They
keep their numbers, so the stored history stays as it is. This module does no I/O.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from runstate._operations.durable.history.rules import HANDLER, STARTS, History, Record, timeouts_of

FORMAT = 5
NEVER = 1_000_000  # exceeds the number of any record

Body = dict[str, Any]


@dataclass(frozen=True)
class Origin:
    """What the first worker of a history left out, and a replay must therefore not expect.

    Attributes:
        format: The format in which the history began.
        may_poll: Whether it began in a plain queue, whose handler could poll a job with `RetryLater` after a step.
        job_ids: The jobs that its notes name by an ID which no step has returned.
    """

    format: int = FORMAT
    may_poll: bool = False
    job_ids: frozenset[str] = frozenset()

    @property
    def lacks_results(self) -> bool:
        """Whether a wait for a job may have returned without a record. All waits for a job then share one count."""
        return self.format < 5

    @property
    def lacks_further_servers(self) -> bool:
        return self.format < 4

    @property
    def lacks_executor_calls(self) -> bool:
        return self.format < 3


def read(records: Sequence[Record], imported: Collection[int], *, is_half_full: bool) -> tuple[list[Record], Origin]:
    """Return the records of a history in format 5."""
    history = History(records)
    if (first := history.first_call()) is not None:
        began_in = int(first.body.get("firstFormat", 2 if "job" in first.body else 1))
    else:
        began_in = 4 if any(_jobs_in(each) for each in records if "deadline" not in each.body) else FORMAT
    if began_in >= FORMAT:
        return list(records), Origin()
    is_plain = first is not None and "agent" not in first.body
    notes = _Notes(history, records, is_plain=is_plain, is_half_full=is_half_full)
    for (routine, job_id), facts in notes.facts.items():
        notes.translate(routine, job_id, facts)
    named = {job for (routine, job), facts in notes.facts.items() if facts[-1].number not in imported}
    origin = Origin(began_in, is_plain, frozenset(named - notes.sent.keys()))
    return [replace(each, body=notes.bodies.get(each.number, each.body)) for each in records], origin


def _jobs_in(note: Record) -> set[str]:
    """Return the IDs of the jobs that a note of an earlier format is about."""
    body = note.body
    if "deadline" in body:
        job = body["deadline"].split(" ", 2)[2].rpartition("#")[0]
        return {job} if job and not job.startswith("step ") else set()
    if "child" in body and "awaits" not in body:
        return {body["child"]}
    return {*body.get("timeouts", ()), *body.get("open", ())}


class _Notes:
    """The earlier notes of a history by routine and job, and their new bodies by number."""

    def __init__(self, history: History, records: Sequence[Record], *, is_plain: bool, is_half_full: bool) -> None:
        self._history = history
        self._is_plain = is_plain
        self._has_lost_endings = is_plain and is_half_full
        self._starts = {each.number: each for each in records if each.kind in STARTS}
        self.bodies: defaultdict[int, Body] = defaultdict(dict)
        self.facts: defaultdict[tuple[int, str], list[Record]] = defaultdict(list)
        self.sent: defaultdict[str, list[Record]] = defaultdict(list)
        self._endings: defaultdict[str, list[Record]] = defaultdict(list)
        for each in records:
            for job_id in _jobs_in(each):
                self.facts[each.parent, job_id].append(each)
            if "child" in each.body:
                self._endings[each.body["child"]].append(each)
            is_send = each.name.startswith("send:") and "value" in each.body
            if is_send and isinstance(sent := json.loads(each.body["value"]), list) and sent:
                self.sent[str(sent[0])].append(each)

    def _name(self, routine: int, job_id: str) -> str:
        """Return what `RecordedResults.name_of` will."""
        began_at = NEVER
        while True:
            for outcome in self.sent.get(job_id, ()):
                if outcome.parent == routine and outcome.number < began_at:
                    return f"step {outcome.ends}"
            if routine == HANDLER or routine not in self._starts:
                return job_id
            began_at, routine = routine, self._starts[routine].parent

    def translate(self, routine: int, job_id: str, facts: Sequence[Record]) -> None:
        name = self._name(routine, job_id)
        trial = min((each.number for each in self._history.notes_in(routine, "forgetsAfter")), default=NEVER)
        calls, has_given_up, was_open = 0, False, False
        replaced: Record | None = None
        for at, note in enumerate(facts):
            old, body = note.body, self.bodies[note.number]
            if "deadline" in old:
                body |= {**old, "deadline": old["deadline"].replace(f" {job_id}#", f" {name}#")}
            elif "child" in old:
                body |= {field: old[field] for field in ("child", "task", "isReference") if field in old}
                place = replaced or note
                later = next((each for each in facts[at + 1 :] if "deadline" not in each.body), None)
                if note.number > trial:  # nothing has acted on it
                    continue
                if old["task"]["state"] != "SUCCEEDED":
                    if (until := self._answers_until(note, place, later)) is None:
                        replaced = place
                        continue
                    body["answersUntil"] = until
                calls += 1
                is_ordered = was_open or bool(place.body.get("ordered"))
                # Only the call with this number may give up the turn, and after a give-up that number is unknown.
                body |= {"awaits": name, "call": 0 if has_given_up else calls, "ordered": is_ordered}
                if replaced is not None:
                    body["turn"] = replaced.number
                replaced, was_open = None, False
            else:
                body.setdefault("misses", {})
                body["ordered"] = bool(old.get("ordered"))
                if job_id in old["timeouts"]:
                    first, calls = old["timeouts"][job_id]
                    body["misses"][timeouts_of(name)] = [first, calls, None]
                if job_id in old["open"]:
                    replaced, was_open = None, True
                    body.setdefault("notBefore", {})[name] = self._first_seen(job_id, note)
                    if seconds := old["open"][job_id]:
                        has_given_up = True
                        body["misses"][name] = [calls + 1, calls + 1, seconds]

    def _answers_until(self, failure: Record, place: Record, later: Record | None) -> int | None:
        """Return the last record before which a wait gets a failure, or None if the routine has since ignored it."""
        raised = {task for note in self._history.notes_in(failure.parent, "raised") for task in note.body["raised"]}
        is_raised = failure.body["task"]["id"] in raised
        if is_raised or (later is not None and later.generation != failure.generation and self._is_plain):
            return None
        end = NEVER if later is None else later.number
        between = [each for each in self._earlier_calls(failure.parent) if place.number < each.number < end]
        if later is not None:
            between = [each for each in between if each.kind in STARTS]
        return between[-1].number if between else None

    def _earlier_calls(self, routine: int) -> Iterator[Record]:
        for each in self._history.records_in(routine):
            if "upcast" in each.body:
                return
            if "key" in each.body:
                yield each

    def _first_seen(self, job_id: str, opened: Record) -> int:
        """Return the number of the note at which any routine has seen the end of a job that was open."""
        seen = (each.number for each in self._endings[job_id] if each.number > opened.number)
        return next(seen, opened.number if self._has_lost_endings else NEVER)
