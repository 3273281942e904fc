"""Why one task, one message or one that waits does not go on: in words, with who holds what it lacks."""

from collections.abc import Iterator
from datetime import datetime

from api.cli.ages import age, relative, with_relative_times
from api.cli.listing import Row
from api.cli.space_reader import SpaceReader, segment
from api.cli.table import harmless, table, terminal_width

# Of one that waits: the name by which people know what it waits for.
LINES = {"permit": "the pool", "allowance": "the quota", "claim": "the key"}
HOLDERS_MAX = 10


def explain_one(space: SpaceReader, id_: str) -> tuple[Row, list[str]]:
    """What `/ops/explain` says of it, and the lines that tell it."""
    told = space.get(f"/ops/explain/{segment(id_)}")
    now, reasons = space.now, told["reasons"]
    lines = [_sentence(told, now)]
    lines += [f"Also: {with_relative_times(reason['message'], now)}" for reason in reasons[1:]]
    if told["kind"] == "task":
        lines += _tries(space.get(f"/tasks/{segment(told['id'])}"), now)
    lacking = [reason["name"] for reason in reasons if reason["code"] == "UNITS" and "name" in reason]
    if told["kind"] == "permit" and told["position"]:
        lacking.append(told["name"])
    for pool in space.get("/permits")["permits"] if lacking else ():
        if pool["name"] in lacking:
            lines += ["", *_held(pool, now)]
    return told, [harmless(line) for text in lines for line in text.split("\n")]


def _sentence(told: Row, now: datetime) -> str:
    reasons = [with_relative_times(reason["message"], now) for reason in told["reasons"]]
    why = reasons[0] if reasons else f"it is {told['state']}"
    place, since = told["position"], age(told["since"], now)
    if told["kind"] in LINES:
        what = f"{LINES[told['kind']]} {told['name']!r}"
        what = what if told["kind"] == "claim" else f"{told['units']} of {what}"
        if not place:
            return f"{told['holder']!r} waits no more for {what}: {told['state']}"
        return f"{told['holder']!r} waits for {what}, {ordinal(place)} in line for {since}: {why}"
    what = f"The {told['kind']} {told['name']!r}"
    code = told["reasons"][0]["code"] if reasons else ""
    if code == "OWNED":
        return f"{what} is being worked on: {why}"
    if code == "ENDED":
        return f"{what} is over: {why}"
    return f"{what} does not start: {why}" + (f"\nIt is {ordinal(place)} in its queue, for {since}" if place else "")


def _tries(task: Row, now: datetime) -> Iterator[str]:
    if "lastError" in task or task["attempt"] > 1:
        times = "1 time" if task["attempt"] == 1 else f"{task['attempt']} times"
        yield f"It was tried {times}" + (f"; the last error: {task['lastError']}" if "lastError" in task else "")
    if task["deadline"] is not None and "endedAt" not in task:
        yield f"Its deadline is {relative(task['deadline'], now)}"


def _held(pool: Row, now: datetime) -> Iterator[str]:
    """Who has the units of a pool, those first whose lease ends first."""
    grants = sorted(pool["grants"], key=lambda grant: str(grant["leaseExpiresAt"]))[:HOLDERS_MAX]
    yield f"The pool {pool['name']!r}: {pool['unitsInUse']} of {pool['unitsTotal']} units are held"
    rows = [
        (grant["holder"], grant["units"], age(grant["acquiredAt"], now), relative(grant["leaseExpiresAt"], now))
        for grant in grants
    ]
    if rows:
        yield table(("HOLDER", "UNITS", "FOR", "LEASE ENDS"), rows, width=terminal_width(), cut=("HOLDER",))


def ordinal(number: int) -> str:
    """1st, 2nd, 3rd, 4th, 11th."""
    ending = "th" if number % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{ending}"
