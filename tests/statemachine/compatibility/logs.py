"""Logs with their digests, and the comparison of two builds' digests."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b

import msgspec
import pytest

from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.log_entry import decode_entry, decode_operation
from tests.statemachine.replay import StateDigest, digests
from tests.statemachine.support.driver import SingleDriver

WHAT_TO_DO = "Put the change behind a feature level (statemachine/DESIGN.md, Changing what apply does)"


class Log(msgspec.Struct, array_like=True):
    """Encoded entries, and one build's abridged digests of them."""

    entries: list[bytes]
    digests: list[str]


def abridge(full: Iterable[str]) -> Iterator[str]:
    """Yield one byte of each entry's digest, which locates a difference, and then a hash of all, which detects it.

    Digests do not compress, and would otherwise be most of the stored bytes.
    """
    whole = blake2b(digest_size=16)
    for digest in full:
        whole.update(digest.encode())
        yield digest[:2]
    yield whole.hexdigest()


def replay_here(entries: list[bytes]) -> Log:
    return Log(entries, list(abridge(digests(entries))))


class LogDriver(SingleDriver):
    """A driver that keeps the digests of its log."""

    def __init__(self, level: int) -> None:
        super().__init__(begun=False)
        self._digest, self._digests = StateDigest(self.first), []
        self._begin(level)

    def append(self, data: bytes) -> list[Outcome]:
        outcomes = super().append(data)
        self._digests.append(self._digest.update())
        return outcomes

    def written(self) -> Log:
        return Log([data for _, data in self.log], list(abridge(self._digests)))


def compare(released: Mapping[str, list[str]], here: Mapping[str, Log]) -> None:
    """Fail unless this build's logs have a baseline's digests. Report the first entry on which they differ."""
    assert released.keys() == here.keys(), "record a new log: python -m tests.statemachine.record LEVEL SOURCE"
    differing = [
        f"{name}: {_first_difference(released[name], log)}"
        for name, log in here.items()
        if log.digests != released[name]
    ]
    if differing:
        pytest.fail("\n".join([f"{len(differing)} of {len(here)} logs differ. {WHAT_TO_DO}", *differing[:5]]))


def _first_difference(released: list[str], log: Log) -> str:
    for index, (theirs, ours) in enumerate(zip(released[:-1], log.digests[:-1], strict=False)):
        if theirs != ours:
            operations = [decode_operation(data) for data in decode_entry(log.entries[index]).operations]
            said = ", ".join(f"{one.name} {one.arguments.decode(errors='replace')[:200]}" for one in operations[:6])
            return f"the builds differ after entry {index + 1}, of {said or 'due items only'}"
    return f"the builds differ at the end, after {len(released) - 1} and {len(log.digests) - 1} entries"
