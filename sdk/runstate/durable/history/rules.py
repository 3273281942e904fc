"""Decide which record answers a call, in which order records return, and what a failure discards.

This module does no I/O and is not thread-safe. `sdk/fixtures/durable.json` specifies it for both SDKs.

A *routine* is the handler or one step call. It is named by the number of the step's start, or 0 for the handler.
"""

from __future__ import annotations

import itertools
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

Kind = Literal["model", "step", "wait", "outcome", "note"]
type Traits = frozenset[str]

FORMAT = 6  # in which every history is written. A worker skips the jobs whose histories have a later one.
HANDLER = 0
STARTS = ("step", "wait")
# The fields of a conversation's hashes, and of their notes. A new hash gets new fields, because the stored ones stay.
CONVERSATIONS = {"conversation": "ambiguous", "conversation2": "ambiguous2"}
_NUMBERS = 1_000_000  # exceeds the number of any record
_BAD_REQUEST = (400, 413, 422)  # an earlier reply may be the cause, so a retry must discard it
_TEMPORARY = (408, 409, 429)  # which the providers' own clients retry, like any status from 500


def timeouts_of(job: str) -> str:
    """Return the name under which the waits for a job that have a timeout are counted."""
    return f"{job} with a timeout"


@dataclass(frozen=True, eq=False)
class Record:
    """One record of a history.

    Attributes:
        parent: Its routine. An outcome is in the routine of its start.
        body: What only workers read. `DESIGN.md` lists its fields. A start or a model call has a `key`.
        ends: For an outcome, the number of its start.
        receives: For the outcome of a wait, the number of its message, or 0.
        continuations: The number of further records that its body takes in the cluster.
        size: The bytes of its body there.
        generation: The generation of the job that appended it, if it was read from the cluster.
        at: When the cluster stored it, in the same case.
    """

    number: int
    kind: Kind
    parent: int
    body: Mapping[str, Any]
    name: str = ""
    failed: bool = False
    ends: int = 0
    receives: int = 0
    continuations: int = 0
    size: int = 0
    generation: int = 0
    at: str = ""

    @property
    def takes_turn(self) -> bool:
        """Whether a replay returns it in the order of the history."""
        return bool(self.body.get("ordered")) if self.kind == "note" else "withdrawn" not in self.body

    @property
    def has_succeeded(self) -> bool:
        """Whether it is the ending of another job that has a result."""
        return "task" in self.body and self.body["task"]["state"] == "SUCCEEDED"

    @property
    def is_error(self) -> bool:
        """Whether it is a failed call, or the ending of another job that has no result."""
        return self.failed or ("task" in self.body and not self.has_succeeded)

    @property
    def place(self) -> float:
        """Its position in that order. A note from the middle of a replay comes before the record of its `turn`."""
        return self.number if "turn" not in self.body else self.body["turn"] - 1 + self.number / _NUMBERS


class History:
    """The records of a job that have not been discarded, as the worker of a `build` reads them.

    Attributes:
        end_state: The job's state if it has ended. Its tails are then as final as its other records.
    """

    def __init__(self, records: Iterable[Record] = (), build: str | None = None) -> None:
        self.build = build
        self.end_state: str | None = None
        self._routines: defaultdict[int, dict[int, Record]] = defaultdict(dict)
        self._outcomes: dict[int, Record] = {}
        for record in records:
            self.add(record)

    def add(self, record: Record) -> None:
        """Add the newest record."""
        self._routines[record.parent][record.number] = record
        if record.ends:
            self._outcomes[record.ends] = record

    def discard(self, records: Iterable[Record]) -> None:
        for record in records:
            self._routines[record.parent].pop(record.number, None)
            self._outcomes.pop(record.ends, None)

    def records_in(self, routine: int) -> list[Record]:
        return list(self._routines.get(routine, {}).values())

    def notes_in(self, routine: int, field: str) -> list[Record]:
        """Return the notes of a routine that have a field."""
        return [each for each in self.records_in(routine) if each.kind == "note" and field in each.body]

    def listed_in(self, routine: int, field: str) -> set[int]:
        """Return the record numbers that a field of the routine's notes lists.

        A note that names a build has what its code has found out, which says nothing about other code.
        """
        notes = (note for note in self.notes_in(routine, field) if note.body.get("build") in (None, self.build))
        return {number for note in notes for number in note.body[field]}

    def valid_in(self, routine: int) -> list[Record]:
        """Return the records of a routine that no note has made void, in the order of a replay."""
        void = self.listed_in(routine, "voids")
        return sorted((each for each in self.records_in(routine) if each.number not in void), key=lambda r: r.place)

    def doubted_in(self, routine: int) -> list[Record]:
        """Return the errors that a routine has raised, in that order, unless a stuck replay has kept them."""
        ranks = {number: rank for rank, number in enumerate(self.raised_in(routine))}
        numbers = ranks.keys() - self.listed_in(routine, "keeps")
        errors = [each for each in self.valid_in(routine) if each.number in numbers] if numbers else []
        return sorted(errors, key=lambda record: ranks[record.number])

    def raised_in(self, routine: int) -> list[int]:
        """Return the numbers of the errors that a routine with branches has raised, with the latest at the end."""
        return [number for note in self.notes_in(routine, "doubts") for number in note.body["doubts"]]

    def last_start(self, routine: int) -> int:
        """Return the number of a routine's last step or wait, or 0."""
        return next((each.number for each in reversed(self.records_in(routine)) if each.kind in STARTS), 0)

    def open_waits(self, start: Record) -> Iterator[Record]:
        """Yield the waits without an outcome in an unfinished step, at any depth, or else the wait itself."""
        if start.number in self._outcomes:
            return
        if start.kind == "wait":
            yield start
        for record in self.records_in(start.number):
            if record.kind in STARTS:
                yield from self.open_waits(record)

    def outcome_of(self, start: Record) -> Record | None:
        return self._outcomes.get(start.number)

    def has_calls(self, routine: int) -> bool:
        """Return whether a routine has anything to replay."""
        return any(each.takes_turn for each in self._routines.get(routine, {}).values())

    def open_steps(self, routine: int = HANDLER) -> Iterator[int]:
        """Yield the numbers of the steps, at any depth, that will run again and have records to replay."""
        for record in self.records_in(routine):
            if record.kind == "step" and record.number not in self._outcomes and self._routines.get(record.number):
                yield record.number
                yield from self.open_steps(record.number)

    def newest_call(self) -> Record | None:
        """Return the newest start or model call of any routine."""
        return self._newest_with("key")

    def records_with(self, field: str) -> list[Record]:
        """Return the records of all routines that have a field."""
        return [each for each in self._all() if field in each.body]

    def _newest_with(self, field: str) -> Record | None:
        return max(self.records_with(field), key=lambda record: record.number, default=None)

    def _all(self) -> Iterator[Record]:
        return (each for routine in self._routines.values() for each in routine.values())

    def last_receipt(self) -> int:
        """Return the number of the newest outcome that has received a message, or 0."""
        return max((each.number for each in self._all() if each.receives), default=0)

    def has_advanced_since(self, number: int) -> bool:
        """Return whether a later record is a call or an outcome, or moves the job to another version."""
        return any(each.number > number and (each.kind != "note" or "triedBy" in each.body) for each in self._all())

    def version_trial(self, task_id: str) -> Record | None:
        """Return the note of the version that this generation tries, unless a newer call has recorded a version."""
        note = self._newest_with("triedBy")
        call = self.newest_call()
        is_open = note is not None and call is not None and note.number > call.number
        return note if note is not None and is_open and note.body["triedBy"] == task_id else None

    def versions(self, task_id: str, current: int) -> tuple[int, int]:
        """Return the job's own version, and the one to run. Until it has recorded a call, both are `current`."""
        call = self.newest_call()
        trial = self.version_trial(task_id)
        own = current if call is None else call.body.get("version", 1)
        return own, own if trial is None else trial.body["version"]

    def needed_worker(self) -> int:
        """Return the lowest version of a worker that may be able to replay it, if an earlier one has failed to."""
        return 1 if (note := self._newest_with("needsWorker")) is None else int(note.body["needsWorker"])

    def tail(self, routine: int) -> list[Record]:
        """Return the responses and errors after the last start of a routine. No step has acted on them.

        A wait's withdrawal is no error. It stays until a caller waits again, or the question would reappear.
        """
        tail: list[Record] = []
        for record in self.records_in(routine):
            if record.kind in STARTS:
                tail = []
            elif record.kind == "model" or (record.failed and record.takes_turn):
                tail.append(record)
        return tail

    def unhandled_failure(self, routine: int) -> Record | None:
        """Return a routine's last model call if it has failed, and no step or wait has followed it."""
        last = next((each for each in reversed(self.tail(routine)) if each.kind == "model"), None)
        return last if last is not None and last.failed and not last.body.get("aborted") else None

    def uncured_failure(self, routine: int) -> Record | None:
        """Return a routine's last model call that a retry can cure, unless its client has sent the request again."""
        calls = [each for each in self.records_in(routine) if each.kind == "model"]
        newest = {each.body["key"].partition("#")[0]: each for each in calls}
        return max(filter(_is_curable, newest.values()), key=lambda record: record.number, default=None)

    def to_discard(self, routine: int, *, unanswered: bool = False) -> list[Record]:
        """Return what a failure of a routine discards: its tail, and those of its steps that will run again.

        A retry would otherwise replay the reply that made it fail. An outage is no fault of the replies, so it discards
        only the errors after them. `unanswered` says that the last call got no response. The give-ups that no call has
        followed go too, or the retry would time out again.
        """
        tails = dict(self._open_tails(routine))
        calls = (record for tail in tails.values() for record in tail if record.kind == "model")
        last = max(calls, key=lambda record: record.number, default=None)
        if unanswered or (last is not None and last.failed and last.body.get("status") not in _BAD_REQUEST):
            for tail in tails.values():
                del tail[: max((at + 1 for at, record in enumerate(tail) if not record.failed), default=0)]
        discarded = {record for tail in tails.values() for record in tail}
        give_ups = [note for number in tails for note in self._last_give_ups(number, discarded)]
        return sorted([*discarded, *give_ups], key=lambda record: record.number)

    def _last_give_ups(self, routine: int, discarded: set[Record]) -> Iterator[Record]:
        """Yield the give-ups that no remaining call follows. The start of the abandoned step itself does not count."""
        later_keys = set[str]()
        for record in reversed(self.records_in(routine)):
            if "key" in record.body and record not in discarded:
                later_keys.add(record.body["key"])
            elif "abandoned" in record.body and later_keys <= {record.body["abandoned"]}:
                yield record

    def _open_tails(self, routine: int) -> Iterator[tuple[int, list[Record]]]:
        tail = self.tail(routine)
        repeated = {record.ends for record in tail}
        yield routine, tail
        for record in self.records_in(routine):
            if record.kind == "step" and (record.number in repeated or record.number not in self._outcomes):
                yield from self._open_tails(record.number)


def _is_curable(call: Record) -> bool:
    """Return whether a model call has failed, and may succeed if it is sent again."""
    status = call.body.get("status", 0)  # a success with a broken stream, or no response, is temporary too
    return call.failed and not call.body.get("aborted") and (not 300 <= status < 500 or status in _TEMPORARY)


@dataclass(frozen=True)
class Match:
    """What a history has for a model request.

    Attributes:
        body: The fields that identify the request in a new record.
        record: Its response, or None.
        guessed: Whether only the conversation matched.
        note: The body of a note that must be recorded first, or None.
        restart: Whether the attempt must start again after that note, because an earlier guess may have been wrong.
    """

    body: Mapping[str, Any]
    record: Record | None
    guessed: bool
    note: Mapping[str, Any] | None
    restart: bool


class Replay:
    """One pass through a routine. It hands out each record once, and tracks those that have yet to be returned.

    Attributes:
        doubted: The errors that this pass withholds, so that their calls run again.
        unclaimed: The records that no call may come for, and whose turns therefore pass by themselves.
        guesses: The starts that it has given to calls which lack some of their traits.
        overtaken: The numbers of the records at which this pass or an earlier one has left the recorded order.
        newest: The number of the routine's last record before this pass, or 0.
    """

    def __init__(self, history: History, routine: int) -> None:
        self._history = history
        self._routine = routine
        self.doubted = history.doubted_in(routine)
        records = [each for each in history.valid_in(routine) if each not in self.doubted]
        self.unclaimed: set[Record] = set()
        self.overtaken = history.listed_in(routine, "overtaken")
        self.newest = max((each.number for each in history.records_in(routine)), default=0)
        self._unordered_until = -1.0  # a place
        self._due = OrderedDict((each.number, each) for each in records if each.takes_turn)
        self._by_key = {each.body["key"]: each for each in records if "key" in each.body}
        identities = {each: key.partition("#")[0] for key, each in self._by_key.items()}
        self._identities = set(identities.values())
        self._by_short_identity = {each.body.get("shortIdentity", full): full for each, full in identities.items()}
        self._by_conversation = {
            each.body[field]: each for each in records for field in CONVERSATIONS if field in each.body
        }
        self._tail = set() if history.end_state else set(history.tail(routine))
        self._ambiguous = {each.body[name] for each in records for name in CONVERSATIONS.values() if name in each.body}
        self._occurrences: Counter[str] = Counter()
        self._first_requests: dict[str, str] = {}  # by conversation
        self._guessed: set[str] = set()
        self.guesses = Guesses()

    def _count(self, identity: str) -> str:
        self._occurrences[identity] += 1
        return f"{identity}#{self._occurrences[identity]}"

    def recorded_identity(self, identity: str, short: str) -> str:
        """Return the identity under which to match a call, given its own and that without the fields at their defaults.

        The first survives a deploy that changes a default, and the second one that adds a field.
        """
        return identity if identity in self._identities else self._by_short_identity.get(short, identity)

    def match_call(self, identity: str, traits: Traits = frozenset()) -> tuple[str, Record | None, Record | None]:
        """Return the key of a step or a wait that starts now, and the start and the outcome that it has."""
        key = self._count(identity)
        if traits:
            _promote_closest(self._by_key, identity, self._occurrences[identity], traits)
        if (start := self._by_key.pop(key, None)) is not None:
            key = start.body["key"]
        outcome = start and self._history.outcome_of(start)
        return key, start, outcome if outcome and outcome.takes_turn and outcome not in self.doubted else None

    def would_match(self, digest: str) -> bool:
        """Return whether a call or a request that starts now would match a record by its hash."""
        return f"{digest}#{self._occurrences[digest] + 1}" in self._by_key

    def match_request(self, request: str, conversations: Sequence[str], tools: Sequence[str]) -> Match:
        """Return the match of a request that starts now, given its hash and those of its conversation."""
        body: dict[str, Any] = {"key": self._count(request), "tools": tools}
        record = self._by_key.pop(body["key"], None)
        guessed = False
        note = {}
        for (field, note_field), each in zip(CONVERSATIONS.items(), conversations, strict=False):
            body[field] = self._count(each)
            if self._first_requests.setdefault(each, request) != request and each not in self._ambiguous:
                self._ambiguous.add(each)
                note[note_field] = each
            similar = None if each in self._ambiguous else self._by_conversation.get(body[field])
            if record is None and similar is not None and self._may_guess(similar, tools):
                record = self._by_key.pop(similar.body["key"])
                guessed = True
                self._guessed.add(each)
        return Match(body, record, guessed, note or None, not self._guessed.isdisjoint(note.values()))

    def note_failed(self, match: Match) -> None:
        """Forget a failed request, or its retry or fallback would look like a second caller of the conversation."""
        for field in match.body.keys() & CONVERSATIONS:
            self._first_requests.pop(match.body[field].partition("#")[0], None)

    def _may_guess(self, record: Record, tools: Sequence[str]) -> bool:
        """Return whether a request may get the response to a different request with the same conversation.

        A wrong match normally diverges at the next step. The tail has none, so there the request must still offer all
        of the record's tools. Elsewhere it needs one, or a new agent would get the reply of the one that it replaced.
        """
        offered = set(record.body["tools"])
        if self._by_key.get(record.body["key"]) is not record:
            return False
        if offered <= set(tools):
            return bool(offered) or record not in self._tail
        is_signed = '"signature"' in record.body.get("content", "")  # Claude's thinking is valid only with its tools
        return not (record in self._tail or is_signed or offered.isdisjoint(tools))

    @property
    def awaited(self) -> Record | None:
        """The record that must be returned next. Live calls, and the routine's return, wait until there is none."""
        return next(iter(self._due.values()), None)

    def is_next(self, record: Record | None) -> bool:
        """Return whether a record may be returned now or, for None, whether a live call may start."""
        awaited = self.awaited
        return awaited is None or (record is not None and record.place <= awaited.place)

    @property
    def is_unordered(self) -> bool:
        """Whether a call has overtaken a record that has yet to be returned."""
        awaited = self.awaited
        return awaited is not None and awaited.place <= self._unordered_until

    def first_in_order(self) -> Record | None:
        """Return the record at which the order resumes."""
        return next((each for each in self._due.values() if each.place > self._unordered_until), None)

    def note_overtaking(self, own: Record, awaited: Record) -> None:
        """Suspend the order until both records, and all between them, have been returned."""
        self._unordered_until = max(self._unordered_until, own.place, awaited.place)

    def turn_field(self) -> dict[str, int]:
        """Return the field that places a new note before the awaited record, if there is one."""
        awaited = self.awaited
        return {} if awaited is None else {"turn": awaited.body.get("turn", awaited.number)}

    def find_due(self, number: int) -> Record | None:
        """Return the record with a number, if it takes a turn and has yet to be returned."""
        return self._due.get(number)

    def due_after(self, number: int) -> Record | None:
        """Return the first record after a number that has yet to be returned."""
        return next((each for each in self._due.values() if each.number > number), None)

    def due_call_before(self, record: Record) -> Record | None:
        """Return the first start or model call that has yet to be returned, if it precedes a record."""
        call = next((each for each in self._due.values() if "key" in each.body), None)
        return call if call is not None and call.place < record.place else None

    def due_notes(self) -> list[Record]:
        return [each for each in self._due.values() if each.kind == "note"]

    def note_returned(self, record: Record) -> list[Record]:
        """Pass a record's turn on. Return the unclaimed records whose turns have passed with it."""
        self._due.pop(record.number, None)
        passed = []
        while (due := self.awaited) is not None and due in self.unclaimed:
            passed.append(self._due.pop(due.number))
        return passed

    def to_discard_if_stuck(self) -> list[Record]:
        """Return the tail from the awaited record on, or nothing if a start depends on it and the job has diverged."""
        awaited = self.awaited
        if awaited is None:
            return []
        later = [record for record in self._history.tail(self._routine) if record.place > awaited.place]
        is_last_note = awaited.kind == "note" and awaited.place > self._history.last_start(self._routine)
        return [awaited, *later] if awaited in self._tail or is_last_note else []

    def calls_after(self, number: int) -> list[Record]:
        """Return the calls after a number that have yet to be returned, up to and including the first start."""
        calls = []
        for record in self._due.values():
            if record.number > number and "key" in record.body:
                calls.append(record)
                if record.kind in STARTS:
                    break
        return calls

    def next_start(self, after: int) -> Record | None:
        """Return the first start after a number that has yet to be returned."""
        return next((each for each in self._due.values() if each.kind in STARTS and each.number > after), None)


# ------------------------------------------------------------------ ties
#
# Parallel branches can reach equal steps on different objects in another order. So a start has *traits*: hashes of the
# strings in the objects that its identity omits. `sdk/fixtures/ties.json` specifies their use.
#
# They only break ties. In the identity, a token or a host name would make every replay diverge. Refusing equal steps on
# different objects would fail the programs that start them in a fixed order.


def _promote_closest(starts: dict[str, Record], identity: str, occurrence: int, traits: Traits) -> None:
    """Move the start that fits a call best to the call's occurrence. The others keep their order.

    A later start fits better if it has all traits that the earlier one shares with the call, and more. Only those of
    one attempt compete, because a string such as the worker's host name would favour another attempt's.
    """
    keys = (f"{identity}#{each}" for each in itertools.count(occurrence))
    first = starts.get(f"{identity}#{occurrence}")
    if first is None or "traits" not in first.body or traits <= _recorded_traits(first):
        return
    slots = list(itertools.takewhile(starts.__contains__, keys))
    best = first
    for rival in (starts[key] for key in slots):
        is_comparable = rival.body.get("traitsAfter") == first.body["traitsAfter"]
        if is_comparable and traits & _recorded_traits(rival) > traits & _recorded_traits(best):
            best = rival
    others = [starts[key] for key in slots if starts[key] is not best]
    starts.update(zip(slots, [best, *others], strict=True))


class Guesses:
    """The starts that one pass has given to calls which lack some of their traits."""

    def __init__(self) -> None:
        self._by_identity: defaultdict[str, set[tuple[Traits, Traits]]] = defaultdict(set)

    def note(self, identity: str, traits: Traits, start: Record | None) -> None:
        if not (recorded := _recorded_traits(start)) <= traits:
            self._by_identity[identity].add((recorded, recorded & traits))

    def is_refuted_by(self, identity: str, traits: Traits, start: Record | None) -> bool:
        """Return whether one of them fits a call better than the call that has got it, and than the call's own start.

        That happens if the other call's branch had not reached the step when an earlier attempt ended.
        """
        own = traits & _recorded_traits(start)
        guesses = self._by_identity.get(identity, ())
        return any(shared < recorded & traits and own < recorded & traits for recorded, shared in guesses)


def _recorded_traits(start: Record | None) -> Traits:
    return frozenset(() if start is None else start.body.get("traits", ()))
