"""Record what has changed in the arguments of a step, and make the same changes in a replay, which skips the step.

A *part* is an argument, the data of a framework's context, or a value in those that is no scalar. Its *entries* are its
items or attributes. A change names a part by its path, so a replay changes the caller's own objects, and a sorted list
keeps its members.

A comparison cannot tell who has made a change. So a replay looks for signs that a parallel branch has a share in one.
"""

from __future__ import annotations

import json
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from numbers import Number
from operator import is_
from typing import Any, NamedTuple

from runstate._core.identity.definitions import attributes
from runstate._core.values.encoding import COLLECTIONS, is_identical
from runstate._core.values.models import field_values, is_record
from runstate.durable.state.new_values import SCALARS, NewValues
from runstate.errors import NonRetryableError

_ABSENT = object()


def refuse_change(step: str, path: str) -> NonRetryableError:
    return NonRetryableError(
        f"{path:.200} has changed while step {step!r} ran. A replay skips the step, and cannot make that change: its "
        "value cannot be stored, or other code changes it too. Return the new value from the step, and assign it in "
        "the caller. If no later code needs the change, leave the argument out with ignore= or key=, or give the "
        "context's attribute a leading underscore."
    )


class Part(NamedTuple):
    """An object whose entries a step may change.

    Attributes:
        in_context: Whether it is the data of a context, or belongs to that. Private attributes do not count there.
        view: Returns the entries at the top of a context's data, as a dictionary or an object.
        put: Sets an entry of a framework's store, whose values may be copies. Without a value, it removes the entry.
    """

    value: Any
    in_context: bool = False
    view: Callable[[], object] | None = None
    put: Callable[..., None] | None = None

    def entries(self, had_any: bool = False) -> dict[Any, Any]:
        """An object that had entries before keeps them when it gets its first private attribute."""
        if self.view is not None:
            return {key: each for key, each in _public(self.view()).items() if not _is_private(key)}
        value = self.value
        if isinstance(value, dict):
            return dict(value)
        if isinstance(value, (list, tuple)):
            return dict(enumerate(value))
        if isinstance(value, set):
            return dict.fromkeys(value, True)
        if isinstance(value, (deque, bytearray)):
            return {"": repr(value)}
        if not self.in_context:
            return field_values(value)
        return _public(value) if had_any or not _is_client(value) else {}

    def write(self, key: Any, entry: object) -> None:
        value = self.value
        if self.put is not None:
            self.put(key, *(() if entry is _ABSENT else (entry,)))
        elif isinstance(value, list) and entry is _ABSENT:
            del value[key:]
        elif isinstance(value, list):
            value[key : key + 1] = [entry]
        elif isinstance(value, set):
            (value.discard if entry is _ABSENT else value.add)(key)
        elif isinstance(value, dict) and entry is _ABSENT:
            value.pop(key, None)
        elif isinstance(value, dict):
            value[key] = entry
        elif entry is _ABSENT:
            vars(value).pop(key, None)
        else:
            setattr(value, key, entry)

    def path_to(self, path: str, key: Any) -> str:
        if isinstance(self.value, (dict, list, tuple, set)):
            return f"{path}[{key!r}]"
        return f"{path}.{key}" if key else path


def _is_private(name: object) -> bool:
    return isinstance(name, str) and name.startswith("_")


def _is_client(value: object) -> bool:
    """Return whether an object hides its state. Its public attributes then make no sense without the others."""
    if isinstance(value, COLLECTIONS) or is_record(value):
        return False
    names = attributes(value)
    return not names or any(map(_is_private, names))


def _public(value: Any) -> dict[Any, Any]:
    if isinstance(value, (dict, list, tuple, set, deque)):
        return Part(value).entries()
    return {
        name: each
        for name, each in (field_values(value) if is_record(value) else attributes(value)).items()
        if not (_is_private(name) or isinstance(getattr(type(value), name, None), cached_property))
    }


class _Change(NamedTuple):
    """`step` is set if a replay has made it in a context."""

    position: int
    part: Part
    value: object
    path: str
    step: str | None


@dataclass
class _Owner:
    """The job whose context has a part, or None if those of several jobs do. It keeps the part's ID in use."""

    part: object
    job: str | None


_owners: weakref.WeakValueDictionary[int, _Owner] = weakref.WeakValueDictionary()


class ChangeLog:
    """The changes that the outcomes of a routine's steps have had in this attempt. Hold the store's lock."""

    def __init__(self, job: str) -> None:
        self.length = 0
        self._changes: dict[int, dict[Any, _Change]] = {}
        self._job = job
        self._owners: dict[int, _Owner] = {}
        self._checked = 0

    def is_shared(self, part: Part) -> bool:
        """Return whether another job's context has a part too. A shared cache has the data of other customers."""
        if not part.in_context:
            return False
        if (owner := self._owners.get(key := id(part.value))) is None:
            owner = self._owners[key] = _owners.setdefault(key, _Owner(part.value, self._job))
        if owner.job != self._job:
            owner.job = None
        return owner.job is None

    def note(self, part: Part, key: Any, value: object, path: str, restored_for: str | None = None) -> None:
        step = restored_for if part.in_context else None
        self._changes.setdefault(id(part.value), {})[key] = _Change(self.length, part, value, path, step)
        self.length += 1

    def since(self, start: int, part_id: int) -> dict[Any, _Change]:
        """Return the last change of each of a part's entries from a position on."""
        return {key: each for key, each in self._changes.get(part_id, {}).items() if each.position >= start}

    def has(self, start: int, part: Part, key: Any, value: object) -> bool:
        change = self._changes.get(id(part.value), {}).get(key)
        return change is not None and change.position >= start and _is_same(change.value, value)

    def check_turn(self) -> NonRetryableError | None:
        """Call this when the tools of an agent's turn have ended. One that is no step may have been slow."""
        start, self._checked = self._checked, self.length
        return self.check(start)

    def check(self, start: int) -> NonRetryableError | None:
        """Return an error if other code has added to a number that the replay has restored, or repeated an item."""
        for part_id in self._changes if start < self.length else ():
            changes = self.since(start, part_id)
            restored = {key: each for key, each in changes.items() if each.step is not None}
            if not restored:
                continue
            part = next(iter(restored.values())).part
            if isinstance(part.value, list):
                added = part.value[max(changes) + 1 :]
                again = (each for each in restored.values() if any(_is_same(item, each.value) for item in added))
            else:
                entries = part.entries(had_any=True)
                again = (each for key, each in restored.items() if _has_counted(each.value, entries.get(key)))
            if change := next(again, None):
                return refuse_change(str(change.step), change.path)
        return None


class ChangedArguments:
    """The arguments in the key of one call and the data of its contexts, by name, from the time of that call."""

    def __init__(self, step: str, roots: Mapping[str, Part], log: ChangeLog) -> None:
        self.has_context = any(each.in_context for each in roots.values())
        self._step = step
        self._roots = roots
        self._log = log
        self._start = log.length
        self._parts = self._find_parts()

    def _find_parts(self) -> dict[str, tuple[Part, dict[Any, Any]]]:
        parts = {}
        seen = set()
        pending = list(self._roots.items())
        for path, part in pending:
            if type(part.value) in SCALARS or id(part.value) in seen:
                continue
            seen.add(id(part.value))
            entries = {} if self._log.is_shared(part) else part.entries()
            parts[path] = part, entries
            inner = ((key, each) for key, each in entries.items() if type(each) not in SCALARS)
            pending += [(part.path_to(path, key), Part(each, part.in_context)) for key, each in inner]
        return parts

    def check_rerun(self) -> NonRetryableError | None:
        """Return an error if a step that was interrupted has repeated what the outcome of a parallel step had of it."""
        return self._log.check(self._start)

    def describe(self) -> dict[str, Any]:
        """Return the fields of the outcome: the `changes`, and the paths of the entries whose changes are `lost`."""
        if not (found := list(self._changes())):
            return {}
        changes = []
        lost = []
        values = NewValues({path: part.value for path, (part, _) in self._parts.items()})
        for path, part, key, value in found:
            self._log.note(part, key, value, path)
            try:
                if isinstance(part.value, (deque, bytearray)):
                    raise TypeError
                changes.append([path, *values.encode([key] if value is _ABSENT else [key, value])])
            except (TypeError, RecursionError):
                lost.append(part.path_to(path, key))
        return ({"changes": json.dumps(changes)} if changes else {}) | ({"lost": lost} if lost else {})

    def restore(self, outcome: Mapping[str, Any]) -> str | None:
        """Make the changes of a recorded outcome. Return the path of one that is lost, or None.

        A parallel branch may have made some of them while the step ran. Its code has run again, so an entry that it
        has changed stays as it is. In a context it must have the recorded value, or the step has changed it too.
        """
        if not ("changes" in outcome or "lost" in outcome):
            return None
        if self.has_context and self._start < self._log.length:
            self._follow_replacements()
        repeated = self._changes_of_branches()
        expected = {}
        values = NewValues({path: part.value for path, (part, _) in self._parts.items()})
        for path, *data in json.loads(outcome.get("changes", "[]")):
            try:
                part, _ = self._parts[path]
                count = len(values.objects)
                key, value, *_ = *map(values.decode, data), _ABSENT
                if (entry := part.path_to(path, key)) not in repeated:
                    self._write(entry, part, key, value, values.objects[count:])
                elif part.in_context:
                    expected[entry] = value
                    self._log.note(part, key, repeated[entry], entry)
            except Exception:  # a deploy has changed a class
                return str(path)
        lost = [entry for entry, value in expected.items() if not _is_same(value, repeated[entry])]
        lost += [entry for entry in outcome.get("lost", ()) if entry not in repeated]
        return next(iter(lost), None)

    def _write(self, path: str, part: Part, key: Any, value: object, new_objects: list[object]) -> None:
        if self._log.is_shared(part):
            return
        if isinstance(part.value, list) and value is not _ABSENT:
            key = min(key, len(part.value))  # the outcome of a parallel step has the items before it
        part.write(key, value)
        self._log.note(part, key, value, path, self._step)
        for inner in (Part(each, in_context=True) for each in new_objects if part.in_context):
            for name, each in inner.entries().items():
                self._log.note(inner, name, each, path, self._step)

    def _follow_replacements(self) -> None:
        """The outcomes of parallel steps can each have a copy of one new object. Only the last is in the context."""
        now = self._find_parts()
        remaining = {id(part.value) for part, _ in now.values()}
        kept = {path for path, (part, _) in self._parts.items() if id(part.value) in remaining}
        self._parts |= {path: each for path, each in now.items() if path not in kept}

    def _changes_of_branches(self) -> dict[str, object]:
        """Return the new values that no outcome explains, by the paths of their entries."""
        latest = {part.path_to(path, key): (part, key, value) for path, part, key, value in self._changes()}
        return {
            entry: value
            for entry, (part, key, value) in latest.items()
            if not self._log.has(self._start, part, key, value)
        }

    def _changes(self) -> Iterator[tuple[str, Part, Any, object]]:
        """Yield the path, the part, the key and the new value of each entry that differs.

        That includes one which is back at its first value, after the outcome of a parallel step has had another.
        """
        for path, (part, first) in self._parts.items():
            if self._log.is_shared(part):
                continue
            after = part.entries(had_any=bool(first))
            logged = self._log.since(self._start, id(part.value))
            if not logged and list(first) == list(after) and all(map(is_, first.values(), after.values())):
                continue
            undone = {key: None for key, each in logged.items() if not _is_same(each.value, after.get(key, _ABSENT))}
            kept = {key: each for key, each in first.items() if key in after}
            if isinstance(part.value, dict) and list(kept) != list(after)[: len(kept)]:  # it has another order
                kept = {}
            yield from ((path, part, key, _ABSENT) for key in first if key not in kept)
            yield from ((path, part, key, _ABSENT) for key in undone if key not in first and key not in after)
            for key, value in after.items():
                old = kept.get(key, _ABSENT)
                may_be_copy = type(old) in SCALARS or part.put is not None
                if key in undone or not (value is old or (may_be_copy and is_identical(value, old))):
                    yield path, part, key, value


def _is_same(value: object, other: object) -> bool:
    return value is other or is_identical(value, other)


def _has_counted(before: object, after: object) -> bool:
    return isinstance(before, Number) and not isinstance(before, bool) and not _is_same(before, after)
