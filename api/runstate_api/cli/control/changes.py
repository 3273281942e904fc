"""Flags, confirmation and output shared by the commands that change a space."""

import argparse
import json
import sys
from collections.abc import Callable

from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.table import sanitize


def configure_command(parser: argparse.ArgumentParser, run: Callable[[argparse.Namespace], int]) -> None:
    """Add `--json` and the connection flags to a command, and set `run` as its handler."""
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    add_connection_options(parser, of_space=True)
    parser.set_defaults(run=run)


def add_confirmation_option(parser: argparse.ArgumentParser) -> None:
    """Add the flag that `confirm` reads."""
    parser.add_argument(
        "-y", "--yes", action="store_true", default=False, help="confirm an irreversible change without a prompt"
    )


def confirm(arguments: argparse.Namespace, consequence: str) -> None:
    """Return if the user accepts an irreversible change, with `--yes` or at a prompt. Otherwise raise CommandError."""
    if arguments.yes:
        return
    print(sanitize(consequence), file=sys.stderr)
    if not (sys.stdin and sys.stdin.isatty()):
        raise CommandError("nothing was changed. To confirm, pass --yes", EXIT_USAGE)
    print("Continue? [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandError("nothing was changed", EXIT_USAGE)


def report(arguments: argparse.Namespace, response: object, summary: str) -> int:
    """Print the response as JSON, or its one-line summary. Return the exit status."""
    print(json.dumps(response, indent=2) if arguments.json else sanitize(summary))
    return 0
