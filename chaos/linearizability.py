"""Is there any order of a key's operations that fits real time and the rules? It trusts no index of the log.

The search is that of Wing and Gong with Lowe's memory ("Testing for linearizability", 2017): of what has not happened
yet, whatever began before the first of it ended may come next; a set of operations that led to a state before is not
tried again. With a handful of clients a key few operations are ever open at once, so it takes about linear time.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from chaos.harness.load.record import Request

S = TypeVar("S")


@dataclass(frozen=True)
class Operation(Generic[S]):
    """It happened at one moment between began and ended. step: the state behind it, None where it cannot happen. what:
    for people.
    """

    began: int
    ended: int
    step: Callable[[S], S | None]
    what: object = ""


def stuck_at(operations: Iterable[Operation[S]], start: S) -> Operation[S] | None:
    """None if there is such an order; else the operation before which every order ends that got furthest."""
    ordered = sorted(operations, key=lambda one: one.began)
    # (operations before this place have happened, and these behind it, the state)
    left: list[tuple[int, frozenset[int], S]] = [(0, frozenset(), start)]
    seen = set(left)
    furthest = 0
    while left:
        first, done, state = left.pop()
        if first == len(ordered):
            return None
        furthest = max(furthest, first)
        for place in _next(ordered, first, done):
            after = ordered[place].step(state)
            if after is None:
                continue
            found = (*_happened(first, done | {place}), after)
            if found not in seen:
                seen.add(found)
                left.append(found)
    return ordered[furthest]


def _next(ordered: Sequence[Operation[S]], first: int, done: frozenset[int]) -> Iterator[int]:
    """What may come next: nothing else that is left ended before it began."""
    ends = float("inf")
    for place in range(first, len(ordered)):
        if place not in done:
            one = ordered[place]
            if one.began > ends:
                return
            ends = min(ends, one.ended)
            yield place


def _happened(first: int, done: frozenset[int]) -> tuple[int, frozenset[int]]:
    while first in done:
        done -= {first}
        first += 1
    return first, done


# ---------------------------------------------------------------------- claims


@dataclass(frozen=True)
class Claim:
    """One key, of which no lease ends: who owns it, "" for nobody, and the highest generation that there was."""

    owner: str = ""
    generation: int = 0


def claims_are_linearizable(requests: Iterable[Request]) -> Iterator[str]:
    """A line for each key whose answers fit no order."""
    by_key: defaultdict[str, list[Operation[Claim]]] = defaultdict(list)
    for one in requests:
        if (found := _operation(one)) is not None:
            by_key[found[0]].append(found[1])
    for key, operations in by_key.items():
        if (stuck := stuck_at(operations, Claim())) is not None:
            yield f"no order of the {len(operations)} requests for {key} explains their answers: see {stuck.what}"


def _operation(one: Request) -> tuple[str, Operation[Claim]] | None:
    """Of a request for a claim that says something of its key."""
    if one.kind == "claim.read" and one.succeeded:
        key, step = one.path.rpartition("key=")[2], _shown(one)
    elif one.kind == "claim.acquire" and one.body is not None and (one.succeeded or one.code == "CLAIM_HELD"):
        key, step = one.body["key"], _acquired(one) if one.succeeded else _held
    elif one.kind in ("claim.renew", "claim.release") and one.body is not None:
        # A hand-back that had to be repeated may find the next owner: the first try counted.
        if not one.succeeded and not (one.kind == "claim.release" and one.code == "STALE_CLAIM" and one.faults):
            return None
        key, step = one.path.split("/")[2], _told(one.body["token"], ends=one.kind == "claim.release")
    else:
        return None
    return key, Operation(one.began_ns, one.ended_ns, step, one)


Step = Callable[[Claim], Claim | None]


def _acquired(one: Request) -> Step:
    token, generation = one.reply["token"], one.reply["generation"]
    return lambda claim: Claim(token, generation) if not claim.owner and generation > claim.generation else None


def _held(claim: Claim) -> Claim | None:
    return claim if claim.owner else None


def _told(token: str, *, ends: bool) -> Step:
    """By its owner."""
    return lambda claim: None if claim.owner != token else Claim("", claim.generation) if ends else claim


def _shown(one: Request) -> Step:
    held = [row["generation"] for row in one.reply["claims"] if row["state"] == "HELD"]
    return lambda claim: claim if held == ([claim.generation] if claim.owner else []) else None
