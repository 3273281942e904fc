"""A command's own messages, which go to standard error so that its output stays clean."""

import sys
from contextlib import suppress

from runstate_api.cli.core.table import sanitize_lines


def report(message: str) -> None:
    """Print a message, without control characters."""
    with suppress(OSError):  # the terminal has closed
        print(sanitize_lines(f"runstate: {message}"), file=sys.stderr, flush=True)
