"""Tell equal steps on different objects apart, because parallel branches can reach them in another order.

A start has *traits*: hashes of the strings in the objects that its identity omits. They only break ties, because a
string such as a token can differ in a replay. This module does no I/O, and `sdk/fixtures/ties.json` specifies it.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from typing import Any, Protocol

type Traits = frozenset[str]


class Start(Protocol):
    @property
    def body(self) -> Any: ...


def _recorded(start: Start | None) -> Traits:
    return frozenset(() if start is None else start.body.get("traits", ()))


def promote_closest[S: Start](starts: dict[str, S], identity: str, occurrence: int, traits: Traits) -> None:
    """Move the start that fits a call best to the call's occurrence. The others keep their order.

    A later start fits better if it has all traits that the earlier one shares with the call, and more. Only those of
    one attempt compete, because a string such as the worker's host name would favour another attempt's.
    """
    keys = (f"{identity}#{each}" for each in itertools.count(occurrence))
    first = starts.get(f"{identity}#{occurrence}")
    if first is None or "traits" not in first.body or traits <= _recorded(first):
        return
    slots = list(itertools.takewhile(starts.__contains__, keys))
    best = first
    for rival in (starts[key] for key in slots):
        is_comparable = rival.body.get("traitsAfter") == first.body["traitsAfter"]
        if is_comparable and traits & _recorded(rival) > traits & _recorded(best):
            best = rival
    others = [starts[key] for key in slots if starts[key] is not best]
    starts.update(zip(slots, [best, *others], strict=True))


class Guesses:
    """The starts that one pass has given to calls which lack some of their traits."""

    def __init__(self) -> None:
        self._by_identity: defaultdict[str, set[tuple[Traits, Traits]]] = defaultdict(set)

    def note(self, identity: str, traits: Traits, start: Start | None) -> None:
        if not (recorded := _recorded(start)) <= traits:
            self._by_identity[identity].add((recorded, recorded & traits))

    def is_refuted_by(self, identity: str, traits: Traits, start: Start | None) -> bool:
        """Return whether one of them fits a call better than the call that has got it, and than the call's own start.

        That happens if the other call's branch had not reached the step when an earlier attempt ended.
        """
        own = traits & _recorded(start)
        guesses = self._by_identity.get(identity, ())
        return any(shared < recorded & traits and own < recorded & traits for recorded, shared in guesses)
