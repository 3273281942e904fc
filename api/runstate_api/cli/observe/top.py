"""`runstate top`: a live view of a space's alerts, queues, capacity and cluster health.

A background thread fetches the data, so the keyboard still works while the cluster is unavailable. `fetch_overview`
returns plain data and `render` formats it, so the view can be redrawn when the terminal is resized. If standard input
or output is not a terminal, the command prints the view once.
"""

import argparse
import sys
import threading
import time
from contextlib import suppress
from datetime import datetime
from itertools import filterfalse
from textwrap import wrap

import msgspec

from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.limits import (
    budget_amounts,
    budget_name,
    describe_budget,
    is_idle_cooldown,
    is_split,
    name_with_keys,
    quota_debt,
)
from runstate_api.cli.common.listing import Row, notify
from runstate_api.cli.core.durations import age, duration, format_duration, relative, with_relative_times
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.screen import Line, Screen
from runstate_api.cli.core.table import sanitize, table
from runstate_api.cli.core.types import Commands
from runstate_api.cli.observe.queues import HEADINGS, queue_cells
from runstate_statemachine.schema.plurals import pluralize

QUEUES_MAX = 100
INDENT = " " * 6  # aligns an alert's continuation lines after its age
SECTION_LINES_MIN = 4  # a heading, two rows and the count of omitted rows


class Overview(msgspec.Struct, frozen=True):
    """The data for one refresh. `now` is the cluster's time when it was fetched."""

    space: str
    now: datetime
    attention: Row
    queues: list[Row]
    pools: list[Row]
    quotas: list[Row]
    budgets: list[Row]
    cluster: Row
    more_queues: bool = False


def fetch_overview(space: SpaceReader) -> Overview:
    """Fetch all data for the view. Raises CommandError."""
    cluster = fetch_cluster(space)
    pools, quotas = space.get("/permits")["permits"], space.get("/allowances")["allowances"]
    budgets = space.get("/budgets")["budgets"]
    queues = list(space.rows("/ops/queues", "queues", QUEUES_MAX + 1))
    attention = space.get("/ops/attention")
    more = len(queues) > QUEUES_MAX
    return Overview(space.name, space.now, attention, queues[:QUEUES_MAX], pools, quotas, budgets, cluster, more)


def fetch_cluster(space: SpaceReader) -> Row:
    """Fetch one node's view of the cluster, which is available even without a leader."""
    return space.get("/ops/cluster")


def render(overview: Overview, width: int | None = None, height: int | None = None) -> list[Line]:
    """Format the view, wrapping or truncating each section to fit the terminal's width and height."""
    all_sections = (_alerts(overview, width), _queues(overview, width), _capacity(overview), _cluster(overview))
    sections = [section for section in all_sections if section]
    if height is not None:
        _shorten(sections, height - len(sections) + 1)
    return [line for number, section in enumerate(sections) for line in ([("", "")] if number else []) + section]


def _alerts(overview: Overview, width: int | None) -> list[Line]:
    count = sum(overview.attention["counts"].values())
    if not count:
        return [("strong", f"{sanitize(overview.space)}: no active alerts")]
    heading = f"{sanitize(overview.space)}: {pluralize(count, 'active alert')}"
    rows = []
    for alert in overview.attention["attention"]:
        message = f"{_age(alert, overview.now):>4}  {sanitize(with_relative_times(alert['message'], overview.now))}"
        wrapped = [message] if width is None else wrap(message, width, subsequent_indent=INDENT)
        rows += [(alert["severity"], text) for text in wrapped]
    return [("strong", heading), *rows]


def _age(alert: Row, now: datetime) -> str:
    """Format an alert's age, or return "" if its start time is unknown."""
    return age(alert["since"], now) if "since" in alert else ""


def _queues(overview: Overview, width: int | None) -> list[Line]:
    if not overview.queues:
        return [("quiet", "no queues")]
    busiest = sorted(overview.queues, key=lambda queue: -queue["ready"])
    cells = [queue_cells(queue, overview.now) for queue in busiest]
    heading, *rows = table(HEADINGS, cells, width=width, cut=("QUEUE", "BLOCKED BY")).split("\n")
    return [("strong", heading), *(("", row) for row in rows)]


def _capacity(overview: Overview) -> list[Line]:
    rows: list[tuple[object, ...]] = []
    for pool in overview.pools:
        held = f"{pool['unitsInUse']} of {pool['unitsTotal']} held"
        rows.append(("pool", name_with_keys(pool), held, f"{pool['unitsAvailable']} free", _waiting(pool)))
    for quota in filterfalse(is_idle_cooldown, overview.quotas):
        used = f"{quota['consumed']} of {quota['unitsLimit']} used in {quota['windowSeconds']}s"
        left = quota_debt(quota) or f"{quota['remaining']} left"
        if quota["cooldownUntil"] is not None:
            left = f"cooldown ends {relative(quota['cooldownUntil'], overview.now)}"
        rows.append(("quota", name_with_keys(quota), used, left, _waiting(quota)))
    for budget in overview.budgets:
        spent, reserved, left = budget_amounts(budget)
        used = f"{spent} spent, {reserved} reserved"
        left = "-" if is_split(budget) else f"{left} {budget['currency']} left"
        has_terms = is_split(budget) or budget.get("resetsAt") or budget.get("softLimitMinor")
        notes = "; ".join(filter(None, (_waiting(budget), has_terms and f"limit {describe_budget(budget)}")))
        rows.append(("budget", budget_name(budget), used, left, notes))
    if not rows:
        return []
    heading, *shown = table(("CAPACITY", "NAME", "USED", "LEFT", ""), rows).split("\n")
    return [("strong", heading), *(("", row) for row in shown)]


def _cluster(overview: Overview) -> list[Line]:
    cluster = overview.cluster
    members = ", ".join(
        f"{member['id']} {member['state']}" + (f" {member['lag']} behind" if member["lag"] else "")
        for member in cluster["members"]
    )
    may_lose = cluster["mayLose"]
    health = cluster["health"].lower().replace("_", " ")
    heading = f"cluster {health}; tolerates {pluralize(may_lose, 'more node failure')}"
    if cluster["refusesNewWork"]:
        lacking = "memory" if cluster.get("shortage") == "MEMORY" else "disk space"
        heading += f"; rejecting new work because {lacking} is low"
    elif low := [member["id"] for member in cluster["members"] if member.get("memory") not in (None, "OK")]:
        heading += f"; memory is low on {', '.join(low)}"
    return [("strong" if cluster["health"] == "HEALTHY" else "bad", heading), ("", members)]


def _waiting(line: Row) -> str:
    return f"{line['waiting']} waiting" if line.get("waiting") else ""


def _shorten(sections: list[list[Line]], height: int) -> None:
    """Drop rows from the longest section until all sections fit or have reached the minimum length."""
    lengths = [len(section) for section in sections]
    while sum(lengths) > height and max(lengths) > SECTION_LINES_MIN:
        lengths[lengths.index(max(lengths))] -= 1
    for section, length in zip(sections, lengths, strict=True):
        if length < len(section):
            section[length - 1 :] = [("quiet", f"… and {len(section) - length + 1} more")]


REFRESH_SECONDS = 2.0
KEY_SECONDS = 0.25  # key poll timeout, which is also the redraw interval


def register(commands: Commands) -> None:
    top = commands.add_parser(
        "top",
        help="show a live view of alerts, queues, capacity and cluster health",
        description="Show a live view of a space's alerts, queues, remaining capacity and cluster health. Press q to "
        "quit. If the output is not a terminal, print the view once.",
    )
    top.add_argument(
        "--every",
        type=duration,
        default=REFRESH_SECONDS,
        metavar="DURATION",
        help="refresh interval, in seconds or as a duration such as 1m (default: %(default)s)",
    )
    add_connection_options(top, of_space=True)
    top.set_defaults(run=_run)


class Refresher:
    """Refreshes the overview periodically in a daemon thread.

    Attributes:
        overview: The most recent data.
        failure: The error of the last refresh, or "" if it succeeded.
    """

    def __init__(self, space: SpaceReader, seconds: float, overview: Overview) -> None:
        self.overview, self.failure = overview, ""
        self._refreshed_at = time.monotonic()
        self._space, self._seconds = space, seconds
        threading.Thread(target=self._refresh, daemon=True).start()

    @property
    def age_seconds(self) -> float:
        """The time since the last successful refresh."""
        return time.monotonic() - self._refreshed_at

    def _refresh(self) -> None:
        while True:
            time.sleep(self._seconds)
            try:
                self.overview, self.failure = fetch_overview(self._space), ""
                self._refreshed_at = time.monotonic()
            except CommandError as error:
                self.failure = sanitize(str(error).partition("\n")[0].rstrip(":"))
                with suppress(CommandError):
                    self.overview = msgspec.structs.replace(self.overview, cluster=fetch_cluster(self._space))


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    overview = fetch_overview(space)
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        print("\n".join(text for _, text in render(overview)))
        if omitted := _omitted(overview):
            notify(omitted)
        return 0
    watcher = Refresher(space, max(arguments.every, 0.1), overview)
    with Screen() as screen:
        while screen.key(KEY_SECONDS) not in ("q", "Q"):
            width, height = screen.size
            body_height = max(height - 2, 0)
            screen.show([*render(watcher.overview, width, body_height)[:body_height], ("", ""), _footer(watcher)])
    return 0


def _footer(watcher: Refresher) -> Line:
    if watcher.failure:
        return "bad", f"{watcher.failure}; last updated {format_duration(watcher.age_seconds)} ago. Press q to quit"
    omitted = _omitted(watcher.overview)
    return "quiet", f"{omitted}. Press q to quit" if omitted else "Press q to quit"


def _omitted(overview: Overview) -> str:
    """Say which lists of the view are truncated, or return "" if none is."""
    alerts, shown = sum(overview.attention["counts"].values()), len(overview.attention["attention"])
    notices = (
        alerts > shown and f"showing {shown} of {alerts} alerts",
        overview.more_queues and f"showing the first {QUEUES_MAX} queues; `runstate queues --limit NUMBER` lists more",
    )
    return "; ".join(notice for notice in notices if notice)
