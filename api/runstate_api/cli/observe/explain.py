"""`runstate explain ID`: why something does not go on, as a sentence first and the evidence below it.

Takes whatever has an id in the other commands, and the names of queues and runs.

Why one task, one message or one that waits does not go on: in words, with who holds what it lacks.

How a whole run or queue does, in words: what is at work, what waits, and what keeps the next task.
"""

import argparse
import json
from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING

from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.client.space_reader import SpaceReader, segment
from runstate_api.cli.core.durations import age, relative, with_relative_times
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.table import harmless, table, terminal_width
from runstate_api.cli.observe.listing import Row, find_run
from runstate_api.cli.observe.queues import held_back_by

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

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


def explain_run(space: SpaceReader, run_id: str) -> tuple[Row, list[str]]:
    """What `/ops/runs` says of the run, and the lines that tell it."""
    told = space.get(f"/ops/runs/{segment(run_id)}")
    now, run, counts = space.now, told["run"], told["tasks"]
    tasks = ", ".join(f"{count} {state.lower()}" for state, count in counts.items() if count)
    name = f"The run {run['name'] or run['id']!r}"
    lines = [f"{name} is {run['effective'].lower()}, {age(run['createdAt'], now)} old; its tasks: {tasks or 'none'}"]
    if run["deadline"] is not None and run["effective"] == "ACTIVE":
        lines.append(f"Its deadline is {relative(run['deadline'], now)}")
    waiting = [*told["waiting"], *told["waitingAllowances"], *told["waitingClaims"]]
    if waiting:
        wait = "1 waits" if len(waiting) == 1 else f"{len(waiting)} wait"
        lines.append(f"{wait} for something; `runstate waits` shows for what")
    if run["effective"] == "ACTIVE":
        for task in space.rows("/tasks", "tasks", 1, state="PENDING", scopeId=run_id):
            lines += ["", f"Its next task, {task['id']}:", *explain_one(space, task["id"])[1]]
    return told, [*map(harmless, lines), *_workers(told["workers"], now)]


def explain_queue(space: SpaceReader, queue_id: str) -> tuple[Row, list[str]]:
    """What `/ops/queues` says of the queue, and the lines that tell it."""
    queue = space.get(f"/ops/queues/{segment(queue_id)}")
    now = space.now
    why = held_back_by(queue, now)
    counts = f"{queue['ready']} ready, {queue['leased']} being worked on"
    lines = [f"The queue {queue['name']!r} has {counts}" + (f"; {why}" if why else "")]
    if "oldestReadyAt" in queue:
        lines.append(f"The first in it has been ready for {age(queue['oldestReadyAt'], now)}")
    if queue["delayed"]:
        lines.append(f"{queue['delayed']} are not ready yet")
    if queue["dead"]:
        lines.append(f"{queue['dead']} could not be handled and are kept, for somebody to requeue or discard")
    return queue, [harmless(line) for line in lines]


def _workers(workers: list[Row], now: datetime) -> list[str]:
    if not workers:
        return ["", "Nobody holds anything in it"]
    rows = [
        (worker["holder"], len(worker["keys"]), relative(worker["earliestLeaseExpiry"], now), ", ".join(worker["keys"]))
        for worker in workers
    ]
    headings = ("AT WORK", "HOLDS", "NEXT LEASE ENDS", "WHAT")
    return ["", table(headings, rows, width=terminal_width(), cut=("WHAT", "AT WORK"))]


def register(commands: "Commands") -> None:
    explain = commands.add_parser(
        "explain",
        help="say why a task or whoever waits does not go on",
        description="Why it does not start, its place in line, and who holds what it needs. Of a run or a queue: how "
        "it does, and what keeps the next of its tasks.",
    )
    explain.add_argument(
        "what",
        metavar="ID",
        help="of a task, a message, a place in line, a run or a queue; of the last two also the name",
    )
    explain.add_argument("--json", action="store_true", help="print the answer as JSON, with exact times")
    add_connection_options(explain, of_space=True)
    explain.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    answer, lines = _explained(SpaceReader.of(arguments), arguments.what)
    if arguments.json:
        print(json.dumps(answer, indent=2))
    else:
        print("\n".join(lines))
    return 0


def _explained(space: SpaceReader, what: str) -> tuple[Row, list[str]]:
    """What the API says, and the same in words."""
    if what.startswith("scp_"):
        return explain_run(space, what)
    if what[:4] in ("tsk_", "msg_", "wtr_"):
        return explain_one(space, what)
    for queue in space.get("/mailboxes")["mailboxes"]:
        if what in (queue["id"], queue["name"]):
            return explain_queue(space, queue["id"])
    try:
        return explain_run(space, str(find_run(space, what)))
    except CommandError:
        raise CommandError(
            f"nothing is known as {harmless(what)!r}: give the id of a task (tsk_…), a message (msg_…) or a place in "
            "line (wtr_…), or the id or name of a run or a queue. `runstate tasks` and `runstate waits` show ids"
        ) from None
