"""The exception and exit statuses for failed commands.

Commands raise `CommandError`, and `runstate_api.cli.main` prints it. A traceback that reaches the user is a bug.
"""

# The values are from sysexits.h. `runstate status` uses 1 and 2 to report the cluster's health.
EXIT_FAILED = 70
EXIT_REMOVED = 69  # the node was removed from its cluster, and should not be restarted
EXIT_USAGE = 64


class CommandError(Exception):
    """A command failed. The message gives the cause and the remedy, and must not contain secrets."""

    def __init__(self, message: str, exit_status: int = EXIT_FAILED) -> None:
        super().__init__(message)
        self.exit_status = exit_status
