"""`runstate tail`: events as they happen, until Ctrl-C, whichever nodes die meanwhile."""

import argparse
import json
import sys
from datetime import datetime
from typing import TYPE_CHECKING

from api.cli.connection import add_connection_options
from api.cli.event_lines import details, subject
from api.cli.events import add_event_options, latest, wanted_events
from api.cli.following import follow, from_now
from api.cli.listing import Row
from api.cli.space_reader import SpaceReader
from api.cli.table import harmless, shortened, terminal_width

if TYPE_CHECKING:
    from api.cli.commands import Commands

LAST_DEFAULT = 10
TYPE_COLUMNS = 20


def register(commands: "Commands") -> None:
    tail = commands.add_parser(
        "tail",
        help="follow what happens",
        description="Prints events as they happen, each once and in order, also when nodes die. Ctrl-C ends it.",
    )
    tail.add_argument(
        "--last",
        type=int,
        default=LAST_DEFAULT,
        metavar="NUMBER",
        help="begin with so many that have happened (default: %(default)s)",
    )
    add_event_options(tail)
    tail.add_argument("--json", action="store_true", help="print each event as a line of JSON")
    add_connection_options(tail, of_space=True)
    tail.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.of(arguments)
    wanted = wanted_events(arguments, space)
    print_event = _print_json if arguments.json else _print_line
    cursor = from_now(space)
    if arguments.last > 0 and (before := latest(space, arguments.last, wanted)):
        cursor = before[-1]["eventId"]
        for event in before:
            print_event(event)
    for event in follow(space, cursor, _report, **wanted):
        print_event(event)
    return 0


def _report(said: str) -> None:
    print(f"runstate: {said}", file=sys.stderr, flush=True)


def _print_json(event: Row) -> None:
    print(json.dumps(event), flush=True)


def _print_line(event: Row) -> None:
    """The time is that of the terminal's place; a line is never longer than the terminal is wide."""
    at = datetime.fromisoformat(event["createdAt"]).astimezone().strftime("%H:%M:%S")
    line = harmless(f"{at} {event['type']:{TYPE_COLUMNS}} {subject(event)}  {details(event)}".rstrip())
    width = terminal_width()
    print(line if width is None else shortened(line, width), flush=True)
