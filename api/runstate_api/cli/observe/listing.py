"""What the commands have in common that list the things of a space: flags, names for ids, and how rows are shown.

A table is for people: its times are relative, and it is cut to the terminal. `--json` is for programs: the rows as the
API has them, with exact times. What is no row goes to standard error, so that a pipe gets rows alone.
"""

import argparse
import json
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.table import table, terminal_width

LIMIT_DEFAULT = 100
SHOWN_NAMES_MAX = 10

Row = dict[str, Any]


def add_list_options(parser: argparse.ArgumentParser, run: Callable[[argparse.Namespace], int], what: str) -> None:
    """`--limit`, `--json` and which cluster. what: the rows, in the plural."""
    parser.add_argument(
        "--limit",
        type=_count,
        default=LIMIT_DEFAULT,
        metavar="NUMBER",
        help=f"how many {what} at most (default: %(default)s)",
    )
    parser.add_argument("--json", action="store_true", help="print the answer as JSON, with exact times")
    add_connection_options(parser, of_space=True)
    parser.set_defaults(run=run)


def add_run_option(parser: argparse.ArgumentParser, said: str) -> None:
    """`--run`, which `find_run` reads."""
    parser.add_argument("--run", dest="of_run", metavar="RUN", help=f"{said}; its name or its id")


def find_run(space: SpaceReader, text: str | None) -> str | None:
    """The id of the run of that name, one that is active before one that has ended; an id is taken as it is.

    Raises CommandError when there is none, or when the name could mean several.
    """
    if text is None or text.startswith("scp_"):
        return text
    for state in ("ACTIVE", None):
        found = [run for run in space.rows("/scopes", "scopes", state=state) if run["name"] == text]
        found = [run for run in found if run["parentId"] is None] or found
        if state is not None and len(found) > 1:
            ids = ", ".join(run["id"] for run in found[:SHOWN_NAMES_MAX])
            raise CommandError(f"{len(found)} active runs are called {text!r}: give the id of one, such as {ids}")
        if found:
            return str(found[-1]["id"])
    raise CommandError(f"no run is called {text!r}; `runstate runs` shows those that are active")


def find_queue(queues: Sequence[Row], text: str) -> str:
    """The id of the queue of that name or id. queues: all of the space, as `GET /mailboxes` has them."""
    for queue in queues:
        if text in (queue["id"], queue["name"]):
            return str(queue["id"])
    known = ", ".join(queue["name"] for queue in queues[:SHOWN_NAMES_MAX])
    raise CommandError(f"no queue is called {text!r}; " + (f"there are {known}" if queues else "there is none at all"))


def show(
    arguments: argparse.Namespace,
    rows: Sequence[Row],
    headings: Sequence[str],
    cells: Iterable[Sequence[object]],
    *,
    cut: Collection[str],
    empty: str,
    which: str = "first",
) -> int:
    """Print the rows and return the exit status. cells: of the table. empty: what to say when there are no rows.
    which: rows these are when there are more."""
    if arguments.json:
        print(json.dumps(rows, indent=2))
    elif rows:
        print(table(headings, list(cells), width=terminal_width(), cut=cut))
        if len(rows) == arguments.limit:
            print(f"these are the {which} {len(rows)}; --limit shows more", file=sys.stderr)
    else:
        print(empty, file=sys.stderr)
    return 0


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is no number from 1 on")
    return int(text)
