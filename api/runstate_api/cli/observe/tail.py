"""`runstate tail`: follow a space's events until interrupted.

Each poll carries a cursor, so any node can serve it. Events are printed in order, without gaps or duplicates, even when
nodes fail.
"""

import argparse
import json
import sys
import time
from collections.abc import Callable, Iterator
from datetime import datetime

from runstate_api.cli.client.http import ApiResponseError, ClusterUnavailableError
from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.listing import Row
from runstate_api.cli.core.table import sanitize, terminal_width, truncate
from runstate_api.cli.core.types import Commands
from runstate_api.cli.observe.events import add_event_options, details, event_filter, format_type, latest, subject

WAIT_SECONDS = 3  # long-poll duration; together with the wait for a leader, it must stay below the request timeout
PAUSE_SECONDS = 0.5  # delay before retrying when no node is available
PAGE_EVENTS = 1_000


def follow(space: SpaceReader, cursor: str, report: Callable[[str], None], **filters: object) -> Iterator[Row]:
    """Yield matching events after the cursor, indefinitely.

    Args:
        report: Called with a notice when the cluster becomes unavailable, when it returns, and when events were purged
            before they could be read.
        filters: The `types`, `scopeId` and `aggregate` parameters of `/watch`.

    Raises:
        CommandError: The cluster returned an error that is not retryable.
    """
    since = None
    while True:
        try:
            page = space.get("/watch", cursor=cursor, waitSeconds=WAIT_SECONDS, limit=PAGE_EVENTS, **filters)
        except ClusterUnavailableError as error:
            if since is None:
                since = time.monotonic()
                report(f"{error}\nretrying until a node is available; no event will be missed")
            time.sleep(PAUSE_SECONDS)
            continue
        except ApiResponseError as error:
            if error.code != "CURSOR_EXPIRED":
                raise
            report("some events were purged before they could be read; continuing with new events")
            cursor = latest_cursor(space)
            continue
        if since is not None:
            report(f"reconnected after {time.monotonic() - since:.0f} s")
            since = None
        yield from page["events"]
        cursor = page["nextCursor"]


def latest_cursor(space: SpaceReader) -> str:
    """Return the cursor after the newest event."""
    return str(space.get("/watch", waitSeconds=0)["nextCursor"])


LAST_DEFAULT = 10
TYPE_COLUMNS = 20


def register(commands: Commands) -> None:
    tail = commands.add_parser(
        "tail",
        help="follow events as they happen",
        description="Print events as they happen, in order and without duplicates, even when nodes fail. Press Ctrl-C "
        "to stop. Events that an application emitted are marked [app].",
    )
    tail.add_argument(
        "--last",
        type=int,
        default=LAST_DEFAULT,
        metavar="NUMBER",
        help="number of past events to print first (default: %(default)s)",
    )
    add_event_options(tail)
    tail.add_argument("--json", action="store_true", help="print each event as a line of JSON")
    add_connection_options(tail, of_space=True)
    tail.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    filters = event_filter(arguments, space)
    print_event = _print_json if arguments.json else _print_line
    cursor = latest_cursor(space)
    if arguments.last > 0 and (before := latest(space, arguments.last, filters)):
        cursor = before[-1]["eventId"]
        for event in before:
            print_event(event)
    for event in follow(space, cursor, _report, **filters):
        print_event(event)
    return 0


def _report(notice: str) -> None:
    print(f"runstate: {notice}", file=sys.stderr, flush=True)


def _print_json(event: Row) -> None:
    print(json.dumps(event), flush=True)


def _print_line(event: Row) -> None:
    """Print an event with its local time, truncated to the terminal's width."""
    at = datetime.fromisoformat(event["createdAt"]).astimezone().strftime("%H:%M:%S")
    line = sanitize(f"{at} {format_type(event):{TYPE_COLUMNS}} {subject(event)}  {details(event)}".rstrip())
    width = terminal_width()
    print(line if width is None else truncate(line, width), flush=True)
