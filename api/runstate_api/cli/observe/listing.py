"""Flags, queue lookup and output shared by the list commands.

Tables have relative times and are truncated to the terminal's width. `--json` prints the API's rows with absolute
timestamps. Notices go to standard error, so a pipe receives only the rows.
"""

import argparse
import json
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.table import sanitize, table, terminal_width

LIMIT_DEFAULT = 100
SHOWN_NAMES_MAX = 10

Row = dict[str, Any]


def add_list_options(parser: argparse.ArgumentParser, run: Callable[[argparse.Namespace], int], what: str) -> None:
    """Add `--limit`, `--json` and the connection flags. `what` is the plural noun for the rows."""
    parser.add_argument(
        "--limit",
        type=positive_integer,
        default=LIMIT_DEFAULT,
        metavar="NUMBER",
        help=f"maximum number of {what} to show (default: %(default)s)",
    )
    parser.add_argument("--json", action="store_true", help="print the result as JSON, with absolute timestamps")
    add_connection_options(parser, of_space=True)
    parser.set_defaults(run=run)


def add_run_option(parser: argparse.ArgumentParser, help_text: str, *aliases: str) -> None:
    """Add the `--run` flag, whose value `find_run` resolves."""
    parser.add_argument("--run", *aliases, dest="of_run", metavar="RUN", help=f"{help_text} (name, key or ID)")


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
    more: str | None = None,
) -> int:
    """Print the rows as a table or as JSON, and return the exit status.

    Args:
        cells: The table's cells, one sequence per row.
        cut: The headings of the columns that may be truncated.
        empty: The notice to print if there are no rows.
        which: "first" or "latest", for the notice that the limit was reached.
        more: Replaces that notice, also for JSON, if the caller knows whether rows were left out. It is "" if not.
    """
    if arguments.json:
        print(json.dumps(rows, indent=2))
    elif rows:
        print(table(headings, list(cells), width=terminal_width(), cut=cut))
        if more is None and len(rows) == arguments.limit:
            print(f"showing the {which} {len(rows)}; raise --limit to see more", file=sys.stderr)
    else:
        print(sanitize(empty), file=sys.stderr)
    if more:
        sys.stdout.flush()
        print(more, file=sys.stderr)
    return 0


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
