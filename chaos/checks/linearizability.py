"""Check that the operations on a key are linearizable, without relying on log indexes.

This is Wing and Gong's search with Lowe's memoization ("Testing for linearizability", 2017). A pending operation may
come next if it began before any other pending operation ended. Each combination of applied operations and state is
explored once. With a few clients per key, few operations overlap, so the search takes roughly linear time.
"""

import json
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from chaos.checks.request_history import completed_before
from chaos.checks.single_operations import single_operations
from chaos.harness.load.record import Request

S = TypeVar("S")


@dataclass(frozen=True)
class Operation(Generic[S]):
    """An operation that took effect at one instant between `began` and `ended`.

    Attributes:
        step: Maps a state to the next state, or to None if the operation is impossible in that state.
        what: A description for error messages.
    """

    began: int
    ended: float
    step: Callable[[S], S | None]
    what: object = ""


def find_violation(operations: Iterable[Operation[S]], start: S) -> Operation[S] | None:
    """Return None if the history is linearizable, or else the first operation that the search could not get past."""
    ordered = sorted(operations, key=lambda one: one.began)
    # Each item: (length of the applied prefix, positions applied beyond that prefix, state).
    left: list[tuple[int, frozenset[int], S]] = [(0, frozenset(), start)]
    seen = set(left)
    furthest = 0
    while left:
        first, done, state = left.pop()
        if first == len(ordered):
            return None
        furthest = max(furthest, first)
        for place in _candidates(ordered, first, done):
            after = ordered[place].step(state)
            if after is None:
                continue
            found = (*_advance_prefix(first, done | {place}), after)
            if found not in seen:
                seen.add(found)
                left.append(found)
    return ordered[furthest]


def _candidates(ordered: Sequence[Operation[S]], first: int, done: frozenset[int]) -> Iterator[int]:
    """Yield the positions of pending operations that began before any other pending operation ended."""
    ends = float("inf")
    for place in range(first, len(ordered)):
        if place not in done:
            one = ordered[place]
            if one.began > ends:
                return
            ends = min(ends, one.ended)
            yield place


def _advance_prefix(first: int, done: frozenset[int]) -> tuple[int, frozenset[int]]:
    while first in done:
        done -= {first}
        first += 1
    return first, done


# ---------------------------------------------------------------------- claims


@dataclass(frozen=True)
class Claim:
    """The model of one key whose leases never expire: the owner's token ("" if free) and the highest generation."""

    owner: str = ""
    generation: int = 0


def claims_are_linearizable(requests: Iterable[Request]) -> Iterator[str]:
    """Yield a violation for each key whose requests are not linearizable."""
    by_key: defaultdict[str, list[Operation[Claim]]] = defaultdict(list)
    for one in requests:
        if (found := _operation(one)) is not None:
            by_key[found[0]].append(found[1])
    for key, operations in by_key.items():
        if (stuck := find_violation(operations, Claim())) is not None:
            yield f"the {len(operations)} requests for {key} are not linearizable; the search stopped at {stuck.what}"


def _operation(one: Request) -> tuple[str, Operation[Claim]] | None:
    """Return the key and model operation of a request, or None if it reveals nothing about a claim."""
    if one.kind == "claim.read" and one.succeeded:
        key, step = one.path.rpartition("key=")[2], _read_step(one)
    elif one.kind == "claim.acquire" and one.body is not None and (one.succeeded or one.code == "CLAIM_HELD"):
        key, step = one.body["key"], _acquire_step(one) if one.succeeded else _conflict_step
    elif one.kind in ("claim.renew", "claim.release") and one.body is not None:
        # A retried release may find a new owner, which means that an earlier attempt succeeded.
        if not one.succeeded and not (one.kind == "claim.release" and one.code == "STALE_CLAIM" and one.faults):
            return None
        key, step = one.path.split("/")[2], _owner_step(one.body["token"], ends=one.kind == "claim.release")
    else:
        return None
    return key, Operation(one.began_ns, one.ended_ns, step, one)


Step = Callable[[Claim], Claim | None]


def _acquire_step(one: Request) -> Step:
    token, generation = one.reply["token"], one.reply["generation"]
    return lambda claim: Claim(token, generation) if not claim.owner and generation > claim.generation else None


def _conflict_step(claim: Claim) -> Claim | None:
    return claim if claim.owner else None


def _owner_step(token: str, *, ends: bool) -> Step:
    """Return the step of a renewal, or of a release if `ends` is true. Only the owner can take it."""
    return lambda claim: None if claim.owner != token else Claim("", claim.generation) if ends else claim


def _read_step(one: Request) -> Step:
    held = [row["generation"] for row in one.reply["claims"] if row["state"] == "HELD"]
    return lambda claim: claim if held == ([claim.generation] if claim.owner else []) else None


# ---------------------------------------------------------------------- once


@dataclass(frozen=True)
class Once:
    """The model of one key whose leases never expire: the holder's token or the result as JSON. Both are "" if open."""

    holder: str = ""
    result: str = ""


_OPEN, _HELD_BY_LOST_REQUEST = Once(), Once(holder="unknown")


def once_keys_are_linearizable(requests: Iterable[Request]) -> Iterator[str]:
    """Yield a violation for each `once` key whose acquires, completions and forgets are not linearizable."""
    by_key: defaultdict[str, list[Request]] = defaultdict(list)
    for one in single_operations(requests):
        if one.kind in ("once.acquire", "once.complete", "once.forget") and one.body is not None:
            by_key[one.body["key"]].append(one)
    for key, found in by_key.items():
        if (stuck := find_violation(_once_operations(found), _OPEN)) is not None:
            yield f"the {len(found)} requests for {key} are not linearizable; the search stopped at {stuck.what}"


def _once_operations(requests: Sequence[Request]) -> Iterator[Operation[Once]]:
    # Only ACQUIRED is stored for retries. After any other response, an earlier attempt can still acquire the key.
    lost = [one for one in requests if one.kind == "once.acquire" and one.faults and "token" not in one.reply]
    lost_since_ns = min((one.began_ns for one in lost), default=math.inf)
    for one in requests:
        if one.succeeded or completed_before(one):
            yield Operation(one.began_ns, one.ended_ns, _once_step(one, lost_since_ns < one.ended_ns), one)
        elif one.kind == "once.forget" and one.faults:  # an earlier attempt can take effect at any time
            yield Operation(one.began_ns, math.inf, lambda once: _OPEN if once.result else once, one)


def _once_step(one: Request, after_lost_acquire: bool) -> Callable[[Once], Once | None]:
    body, reply = one.body or {}, one.reply
    if one.kind == "once.complete":
        return lambda once: _done(body["result"]) if once.holder == body["token"] else None
    match reply["state"]:
        case "ACQUIRED":
            return lambda once: Once(holder=reply["token"]) if once == _OPEN else None
        case "HELD":
            if_open = _HELD_BY_LOST_REQUEST if after_lost_acquire else None
            return lambda once: once if once.holder else if_open if once == _OPEN else None
        case "DONE":
            done = _done(reply["result"])
            return lambda once: once if once == done else None
        case "FORGOTTEN":
            return lambda once: _OPEN if once.result else None
        case "ABSENT":
            return lambda once: once if once == _OPEN else None
    raise AssertionError(f"unexpected state: {one}")


def _done(result: object) -> Once:
    return Once(result=json.dumps(result, sort_keys=True))
