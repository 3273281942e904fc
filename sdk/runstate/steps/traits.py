"""Find the traits of a step's call: hashes of the strings in the objects that its identity omits."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any
from uuid import UUID

from runstate._core.identity.definitions import attributes
from runstate._core.identity.keys import hash_args
from runstate.durable.history.ties import Traits
from runstate.durable.state.routines import Routine
from runstate.limits.once import frameworks

TRAITS_MAX = 32  # of one object, nearest first
MEMBERS_MAX = 64
DEPTH_MAX = 2

_known: weakref.WeakKeyDictionary[Routine, dict[int, tuple[weakref.ref[Any], Traits]]] = weakref.WeakKeyDictionary()


def traits_in(routine: Routine, arguments: Iterable[object]) -> Traits:
    """An object keeps the traits of its first call in a routine, because a replay skips the steps that change it."""
    found = set[str]()
    for argument in arguments:
        value = frameworks.data_of(argument) if frameworks.is_context(argument) else argument
        known = _known.setdefault(routine, {})
        reference, traits = known.get(id(value), (None, frozenset()))
        if reference is None or reference() is not value:
            traits = traits_of(value)
            with suppress(TypeError):  # plain data has no weak references
                known[id(value)] = weakref.ref(value), traits
        found |= traits
    return frozenset(found)


def traits_of(value: object) -> Traits:
    return frozenset(hash_args(each)[:8] for each in islice(_strings(value), TRAITS_MAX))


def _strings(root: object) -> Iterator[tuple[str, str]]:
    """Yield each string with its path. Numbers are left out, because many are counters."""
    pending: list[tuple[str, Any, int]] = [("", root, 0)]
    for path, value, depth in pending:
        kind = type(value)
        if issubclass(kind, (str, UUID)):
            yield path, str(value)
        elif depth < DEPTH_MAX and not (issubclass(kind, type) or kind.__module__.startswith("runstate.")):
            members = list(islice((value if issubclass(kind, dict) else attributes(value)).items(), MEMBERS_MAX))
            pending += [(f"{path}.{name}", each, depth + 1) for name, each in members if isinstance(name, str)]
