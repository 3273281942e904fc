"""`runstate queues`: what piles up, and what holds it back."""

import argparse
from datetime import datetime
from typing import TYPE_CHECKING

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.core.durations import age, span, with_relative_times
from runstate_api.cli.observe.listing import Row, add_list_options, show

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

HEADINGS = ("QUEUE", "READY", "OLDEST", "DELAYED", "RUNNING", "LONGEST", "USUAL", "DEAD", "HELD BACK BY")


def register(commands: "Commands") -> None:
    queues = commands.add_parser(
        "queues",
        help="list queues: how much is in them, how old it is, what holds it back",
        description="OLDEST: since when the one that waits longest is ready. LONGEST: for how long the longest attempt "
        "runs, USUAL: how long one usually takes. DEAD: messages that could not be handled, kept for a person.",
    )
    add_list_options(queues, _run, "queues")


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.of(arguments)
    rows = list(space.rows("/ops/queues", "queues", arguments.limit))
    return show(
        arguments,
        rows,
        HEADINGS,
        [queue_cells(queue, space.now) for queue in rows],
        cut=("QUEUE", "HELD BACK BY"),
        empty=f"there is no queue in {space.name}; a worker or a producer makes it when it first names it",
    )


def queue_cells(queue: Row, now: datetime) -> tuple[object, ...]:
    """The cells below HEADINGS."""
    return (
        queue["name"],
        queue["ready"],
        age(queue["oldestReadyAt"], now) if "oldestReadyAt" in queue else None,
        queue["delayed"],
        queue["leased"],
        age(queue["longestSince"], now) if "longestSince" in queue else None,
        span(queue["usualMs"] / 1000) if "usualMs" in queue else None,
        queue["dead"],
        held_back_by(queue, now),
    )


def held_back_by(queue: Row, now: datetime) -> str:
    """What keeps the ready work of a queue from being started; "" when nothing does."""
    short = [
        f"{wanted['count']} wait: {with_relative_times(shortage['message'], now)}"
        for wanted in queue["needs"]
        if not wanted["could"]
        for shortage in wanted["shortages"][:1]
    ]
    if "untakenSince" in queue:
        short.insert(0, f"nobody has asked for work for {age(queue['untakenSince'], now)}")
    return "; ".join(short)
