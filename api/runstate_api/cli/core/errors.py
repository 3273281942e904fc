"""The exception and exit statuses for failed commands.

Commands raise `CommandError`, and `runstate_api.cli.main` prints it. A traceback that reaches the user is a bug.
"""

import shlex
import sys
from importlib.util import find_spec

# The values are from sysexits.h. `runstate status` uses 1 and 2 to report the cluster's health.
EXIT_FAILED = 70
EXIT_REMOVED = 69  # the node was removed from its cluster, and should not be restarted
EXIT_USAGE = 64

_EXTRAS = {"certs": "cryptography", "llm": "genai_prices", "mcp": "mcp"}


class CommandError(Exception):
    """A command failed. The message gives the cause and the remedy, and must not contain secrets."""

    def __init__(self, message: str, exit_status: int = EXIT_FAILED) -> None:
        super().__init__(message)
        self.exit_status = exit_status


def missing_extra_error(action: str, package: str | None, extra: str) -> CommandError:
    """Return the error for a missing extra, with installation commands for pip and uv."""
    kept = [name for name, module in _EXTRAS.items() if name == extra or find_spec(module)]  # uv removes all others
    return CommandError(
        f"failed to {action}: the Python package {package} is not installed. Install the `{extra}` extra of "
        "runstate-cluster from a clone of its repository:\n"
        f"  with pip: {shlex.quote(sys.executable)} -m pip install '.[{extra}]'\n"
        f"  with uv:  uv tool install '.[{','.join(kept)}]'"
    )
