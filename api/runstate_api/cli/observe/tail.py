"""`runstate tail`: events as they happen, until Ctrl-C, whichever nodes die meanwhile.

Events as they happen, over the death of any node: each once, in order, and none left out.

Every question says behind which event the answer begins, so it does not matter which node gives it.
"""

import argparse
import json
import sys
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import TYPE_CHECKING

from runstate_api.cli.client.http import NobodyAnswered, RefusedByCluster
from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.core.table import harmless, shortened, terminal_width
from runstate_api.cli.observe.events import add_event_options, details, latest, subject, wanted_events
from runstate_api.cli.observe.listing import Row

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

WAIT_SECONDS = 3  # for which a node waits for an event; with the time to find a leader, less than a call may take
PAUSE_SECONDS = 0.5  # when no node answered, before they are asked again
PAGE_EVENTS = 1_000


def follow(space: SpaceReader, cursor: str, report: Callable[[str], None], **wanted: object) -> Iterator[Row]:
    """Events behind the cursor that match, without end. wanted: `types`, `scopeId`, `aggregate` as `/watch` takes them.

    report: is told when no node answers, and when one does again, and when events were missed because they are no
    longer kept. Raises CommandError when the cluster refuses for good.
    """
    since = None
    while True:
        try:
            page = space.get("/watch", cursor=cursor, waitSeconds=WAIT_SECONDS, limit=PAGE_EVENTS, **wanted)
        except NobodyAnswered as error:
            if since is None:
                since = time.monotonic()
                report(f"{error}\ntrying until one does; no event will be missed")
            time.sleep(PAUSE_SECONDS)
            continue
        except RefusedByCluster as error:
            if error.code != "CURSOR_EXPIRED":
                raise
            report("events were missed: they are no longer kept. Going on from now")
            cursor = from_now(space)
            continue
        if since is not None:
            report(f"answered again after {time.monotonic() - since:.0f} s")
            since = None
        yield from page["events"]
        cursor = page["nextCursor"]


def from_now(space: SpaceReader) -> str:
    """The cursor behind the newest event."""
    return str(space.get("/watch", waitSeconds=0)["nextCursor"])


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
