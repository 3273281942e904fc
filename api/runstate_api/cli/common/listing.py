"""Flags, queue lookup and output shared by the list commands.

Tables have relative times and are truncated to the terminal's width. `--json` prints the API's rows with absolute
timestamps. Notices go to standard error, so a pipe receives only the rows.
"""

import argparse
import json
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import datetime, timedelta
from typing import Any

from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.core.durations import time_or_age
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.table import sanitize, table, terminal_width

LIMIT_DEFAULT = 100
SHOWN_NAMES_MAX = 10

Row = dict[str, Any]


def add_list_options(
    parser: argparse.ArgumentParser,
    run: Callable[[argparse.Namespace], int],
    what: str,
    limit: int | None = LIMIT_DEFAULT,
) -> None:
    """Add `--limit`, `--json` and the connection flags. `what` is the plural noun for the rows."""
    parser.add_argument(
        "--limit",
        type=positive_integer,
        default=limit,
        metavar="NUMBER",
        help=f"maximum number of {what} to show (default: {limit or 'all'})",
    )
    parser.add_argument("--json", action="store_true", help="print the result as JSON, with absolute timestamps")
    add_connection_options(parser, of_space=True)
    parser.set_defaults(run=run)


def add_run_option(parser: argparse.ArgumentParser, help_text: str, *aliases: str) -> None:
    """Add the `--run` flag, whose value `find_run` resolves."""
    parser.add_argument("--run", *aliases, dest="of_run", metavar="RUN", help=f"{help_text} (name, key or ID)")


def add_time_options(parser: argparse.ArgumentParser, what: str) -> None:
    """Add the flags that `time_filter` reads. `what` is the plural noun for the rows."""
    for flag, when in (("--since", "at or after"), ("--until", "before")):
        parser.add_argument(flag, type=time_or_age, metavar="WHEN", help=f"show only {what} created {when} this time")


def time_filter(arguments: argparse.Namespace, now: datetime) -> Row:
    """Convert `--since` and `--until` to API parameters."""
    since, until = (now - at if isinstance(at, timedelta) else at for at in (arguments.since, arguments.until))
    if since and until and since >= until:
        raise CommandError("--since must be earlier than --until, as in `--since 2h --until 1h`", EXIT_USAGE)
    return {"createdAfter": since and since.isoformat(), "createdBefore": until and until.isoformat()}


def find_queue(queues: Sequence[Row], text: str) -> str:
    """Resolve a queue name or ID to its ID. `queues` is the list from `GET /mailboxes`."""
    for queue in queues:
        if text in (queue["id"], queue["name"]):
            return str(queue["id"])
    known = ", ".join(sanitize(queue["name"]) for queue in queues[:SHOWN_NAMES_MAX])
    raise CommandError(
        f"queue {text!r} not found; " + (f"queues include: {known}" if queues else "this space has no queues")
    )


def show(
    arguments: argparse.Namespace,
    rows: Sequence[Row],
    headings: Sequence[str],
    cells: Iterable[Sequence[object]],
    *,
    cut: Collection[str],
    empty: str,
    which: str = "first",
    hint: str = "",
) -> int:
    """Print up to `--limit` rows as a table or as JSON, say if there are more, and return the exit status.

    Args:
        rows: Pass one row beyond the limit if there is one.
        cells: The table's cells, one sequence per row.
        cut: The headings of the columns that may be truncated.
        empty: The notice to print if there are no rows.
        which: Names the rows that are kept. With "latest", they are the last ones.
        hint: Continues the notice that rows were left out.
    """
    kept = slice(-arguments.limit, None) if which == "latest" else slice(arguments.limit)
    if arguments.json:
        print(json.dumps(rows[kept], indent=2))
    elif rows:
        print(table(headings, list(cells)[kept], width=terminal_width(), cut=cut))
    else:
        notify(empty)
    if len(rows[kept]) < len(rows):
        notify(f"showing the {which} {arguments.limit}; raise --limit to see more{hint}")
    return 0


def notify(text: str) -> None:
    """Print a notice on standard error, after the output so far."""
    sys.stdout.flush()
    print(sanitize(text), file=sys.stderr)


def first_line(text: str) -> str:
    """Return the first line of an error, for a table cell."""
    first, *rest = text.strip().splitlines() or [""]
    return f"{first} …" if rest else first


def positive_integer(text: str) -> int:
    """An argparse `type` for a count."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def run_tag(text: str) -> tuple[str, str]:
    """An argparse `type` for a run's tag. Return its name and value."""
    name, _, value = text.partition("=")
    if not (name and value):
        raise argparse.ArgumentTypeError(f"{text!r} is not of the form NAME=VALUE, such as customer=acme")
    return name, value


def kind_name(kind: str) -> str:
    """Return the CLI's word for a kind of resource in the API."""
    return "job" if kind == "task" else kind
