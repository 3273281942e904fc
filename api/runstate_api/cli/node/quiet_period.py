"""The `--quiet-period` flag of the commands that create a cluster in empty data directories."""

import argparse

from runstate_api.cli.core.durations import duration
from runstate_cluster.bootstrap.callers import QUIET_SECONDS

QUIET_SECONDS_MAX = 3600

UNDETECTED = (
    "It cannot detect a cluster that is missing from `peers` if none of its members calls during the quiet period: "
    "for example, if they are all stopped or unreachable, or still resolve an old address."
)


def add_quiet_period(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--quiet-period",
        type=_seconds,
        default=QUIET_SECONDS,
        metavar="DURATION",
        help="how long the empty nodes must have listened without a call from a running cluster; use 0 only if no "
        "such cluster can exist (default: %(default)s seconds)",
    )


def _seconds(text: str) -> float:
    seconds = duration(text)
    if not 0 <= seconds <= QUIET_SECONDS_MAX:
        raise argparse.ArgumentTypeError(f"must be 0 to {QUIET_SECONDS_MAX} seconds")
    return seconds
