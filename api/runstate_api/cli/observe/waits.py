"""`runstate waits`: list waiters, their queue positions and the holders that block them."""

import argparse
from collections.abc import Iterator
from datetime import datetime
from itertools import islice

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.listing import Row, add_list_options, show
from runstate_api.cli.core.durations import age, relative
from runstate_api.cli.core.types import Commands
from runstate_api.cli.observe.queues import blocked_by

# Maps each `--type` to its field in the `/ops/waits` response.
TYPES = {
    "pool": "waiting",
    "quota": "waitingAllowances",
    "budget": "waitingBudgets",
    "claim": "waitingClaims",
    "barrier": "waitingBarriers",
    "once": "runningOnce",
}


def register(commands: Commands) -> None:
    waits = commands.add_parser(
        "waits",
        help="list waiters and the holders that block them",
        description="List the waiters for pools, quotas, budgets and claims, incomplete barriers, once keys in "
        "progress, and queues with work that has not started. A call that needs several resources is listed at the one "
        "that blocks it. Use `runstate explain ID` for the details of a waiter or queue.",
    )
    waits.add_argument("--type", choices=(*TYPES, "queue"), help="show only this type of resource")
    add_list_options(waits, _run, "waits")


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    rows = list(islice(_rows(space, arguments.type), arguments.limit + 1))
    cells = [_cells(row, space.now) for row in rows]
    headings = ("RESOURCE", "POSITION", "WAITER", "AGE", "HELD BY", "ID")
    empty = f"no {arguments.type} waiters found" if arguments.type else "no waiters or queued jobs found"
    return show(arguments, rows, headings, cells, cut=("RESOURCE", "WAITER", "HELD BY"), empty=empty)


def _rows(space: SpaceReader, type_: str | None) -> Iterator[Row]:
    """Yield every wait, with a `type` field added."""
    if type_ in (None, "queue"):
        queues = space.rows("/ops/queues", "queues")
        yield from ({"type": "queue", **queue} for queue in queues if queue["ready"] or queue["delayed"])
    cursor = None
    while type_ != "queue":
        page = space.get("/ops/waits", cursor=cursor)
        for name, field in TYPES.items():
            if type_ in (None, name):
                yield from ({"type": name, **waiter} for waiter in page.get(field, ()))
        cursor = page["nextCursor"]
        if cursor is None:
            return


def _cells(row: Row, now: datetime) -> tuple[object, ...]:
    match row["type"]:
        case "queue":
            words = {"ready": "ready", "delayed": "delayed or paused"}
            counts = ", ".join(f"{row[state]} {word}" for state, word in words.items() if row[state])
            oldest = age(row["oldestReadyAt"], now) if "oldestReadyAt" in row else None
            return f"queue {row['name']}", None, counts, oldest, blocked_by(row, now) or None, row["mailboxId"]
        case "barrier":
            name, since = row.get("name") or row["barrierId"], row.get("lastArrivalAt")
            arrivals = f"{row['arrived']} of {row['target']}"
            return f"barrier {name}", None, arrivals, since and age(since, now), None, row["barrierId"]
        case "once":
            ends = relative(row["leaseExpiresAt"], now)
            return (
                f"once {row['key']}",
                None,
                None,
                age(row["since"], now),
                f"{row['holder']} ({ends})",
                None,
            )
    return (
        f"{row['type']} {format_resource(row)}",
        row["position"],
        row["holder"],
        age(row["since"], now),
        format_holders(row, now),
        row.get("holdId") or row["waiterId"],  # a hold gets a new waiter when it moves to another queue
    )


def format_resource(row: Row) -> str:
    """Format the name of the resource that a waiter needs, with the number of units if it has one."""
    if "budget" in row:
        return f"{row['budget']}, needs {row['amount']} {row['currency']}"
    name = str(row.get("permit") or row.get("allowance") or row.get("key"))
    return name if "units" not in row else f"{name}, needs {row['units']} of {row['of']}" if "of" in row else name


def format_holders(row: Row, now: datetime) -> str:
    """Format the resource's holders and when it may become available."""
    holders = [f"{held['holder']} ({relative(held['leaseExpiresAt'], now)})" for held in row["heldBy"]]
    if "budget" in row:
        holders.insert(0, f"{row['available']} free, {row['reserved']} reserved")
    if "debt" in row:
        holders.insert(0, f"debt of {row['debt']}")
    elif "free" in row:
        holders.insert(0, f"{row['free']} free")
    if "until" in row:
        holders.insert(0, f"cooldown ends {relative(row['until'], now)}")
    return ", ".join(holders)
