"""`runstate queues`: list each queue's backlog and what blocks it, or show one queue in detail."""

import argparse
import json
from datetime import datetime, timedelta

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.listing import Row, add_list_options, find_queue, show
from runstate_api.cli.common.queue_details import fetch_queue, notify_omitted, queue_tables
from runstate_api.cli.core.durations import age, format_duration, with_relative_times
from runstate_api.cli.core.table import table, terminal_width
from runstate_api.cli.core.types import Commands

HEADINGS = ("QUEUE", "READY", "OLDEST", "DELAYED", "RUNNING", "LONGEST", "TYPICAL", "FAILED", "DEAD", "BLOCKED BY")
TRUNCATED = ("QUEUE", "BLOCKED BY")
LONG_POLL = timedelta(seconds=30)  # the longest one, so a free worker takes a job within this time


def register(commands: Commands) -> None:
    queues = commands.add_parser(
        "queues",
        help="list queues with their backlog and what blocks them",
        description="List queues with their backlog and what blocks them. OLDEST is how long the oldest ready message "
        "has waited. DELAYED includes paused jobs. LONGEST is the age of the longest running attempt, and TYPICAL is "
        "the usual duration of an attempt. FAILED is the number of jobs that `runstate failed` lists, and DEAD is the "
        "number of dead letters.",
    )
    queues.add_argument(
        "queue",
        metavar="QUEUE",
        nargs="?",
        help="show only this queue (name or ID), with its largest partitions, its schedules and their next firing",
    )
    add_list_options(queues, _run, "queues or schedules")


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    if arguments.queue is not None:
        return _show_one(arguments, space)
    rows = list(space.rows("/ops/queues", "queues", arguments.limit + 1))
    return show(
        arguments,
        rows,
        HEADINGS,
        [queue_cells(queue, space.now) for queue in rows],
        cut=TRUNCATED,
        empty=f"no queues found in space {space.name}; a queue is created when a worker or producer first uses it",
    )


def _show_one(arguments: argparse.Namespace, space: SpaceReader) -> int:
    queue = fetch_queue(space, find_queue(space.get("/mailboxes")["mailboxes"], arguments.queue), arguments.limit)
    if arguments.json:
        print(json.dumps(queue, indent=2))
    else:
        summary = table(HEADINGS, [queue_cells(queue, space.now)], width=terminal_width(), cut=TRUNCATED)
        print(summary, *queue_tables(space, queue), sep="\n")
    notify_omitted(queue)
    return 0


def queue_cells(queue: Row, now: datetime) -> tuple[object, ...]:
    """Return a queue's table cells, in the order of HEADINGS."""
    return (
        queue["name"],
        queue["ready"],
        age(queue["oldestReadyAt"], now) if "oldestReadyAt" in queue else None,
        queue["delayed"],
        queue["leased"],
        age(queue["longestSince"], now) if "longestSince" in queue else None,
        format_duration(queue["usualMs"] / 1000) if "usualMs" in queue else None,
        queue.get("failed"),
        queue["dead"],
        blocked_by(queue, now),
    )


def blocked_by(queue: Row, now: datetime) -> str:
    """Describe why a queue's ready messages are not being delivered, or return "" if nothing blocks them."""
    if queue.get("paused"):
        return "the queue is paused"
    reasons = [
        f"{need['count']} waiting: {with_relative_times(shortage['message'], now)}"
        for need in queue["needs"]
        if not need["could"]
        for shortage in need["shortages"][:1]
    ]
    declined = queue.get("declined", [])
    reasons[:0] = [f"{each['count']} declined: {each['remedy']}" for each in declined]
    held_back = queue["ready"] - sum(each["count"] for each in (*queue["needs"], *declined))
    if held_back > 0 and queue.get("partitionCount") and not queue.get("partial"):
        reasons.append(f"{held_back} held back by a partition")
    if "pendingHooks" in queue:
        reasons.append(f"{queue['pendingHooks']} more to come, for jobs that have ended")
    if "missingFormat" in queue:
        skipped = (
            f"its workers have skipped jobs of history format {queue['missingFormat']} for "
            f"{age(queue['untakenSince'], now)}: start one with durable=True and a current SDK"
        )
        return "; ".join([skipped, *reasons])
    if "untakenSince" in queue and not _was_just_served(queue, now):
        reasons.insert(0, f"no worker has polled for {age(queue['untakenSince'], now)}")
    if "durable" in queue and now - datetime.fromisoformat(queue["oldestReadyAt"]) >= LONG_POLL:
        reasons.append(f"{queue['durable']} waiting for a free worker with durable=True")
    return "; ".join(reasons)


def _was_just_served(queue: Row, now: datetime) -> bool:
    """Return whether a worker may be between two jobs."""
    return "lastTakenAt" in queue and now - datetime.fromisoformat(queue["lastTakenAt"]) < LONG_POLL
