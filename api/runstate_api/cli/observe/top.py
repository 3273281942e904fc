"""`runstate top`: a space at a glance, live, until `q` or Ctrl-C. In a pipe it prints once what it would show.

The cluster is asked beside the loop that has the terminal, so that keys work also while no node answers.

What a person wants to see of a space at a glance: what needs them, the queues, how much is left, the cluster.

`look` asks, `lines` tells; in between is plain data, so that what is shown can be told again when the terminal changes.
"""

import argparse
import sys
import threading
import time
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from textwrap import wrap
from typing import TYPE_CHECKING

import msgspec

from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.core.durations import age, relative, span, with_relative_times
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.screen import Line, Screen
from runstate_api.cli.core.table import harmless, table
from runstate_api.cli.observe.listing import Row
from runstate_api.cli.observe.queues import HEADINGS, queue_cells

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

QUEUES_MAX = 100
INDENT = " " * 6  # of what goes on from the line before, behind the age
SECTION_LINES_MIN = 4  # a heading, two rows, and how many more there are


class Overview(msgspec.Struct, frozen=True):
    """now: when it was so."""

    space: str
    now: datetime
    attention: Row
    queues: list[Row]
    pools: list[Row]
    quotas: list[Row]
    budgets: list[Row]
    cluster: Row


def look(space: SpaceReader) -> Overview:
    """Ask for all of it. Raises CommandError."""
    cluster = look_at_cluster(space)
    pools, quotas = space.get("/permits")["permits"], space.get("/allowances")["allowances"]
    budgets = space.get("/budgets")["budgets"]
    queues = list(space.rows("/ops/queues", "queues", QUEUES_MAX))
    attention = space.get("/ops/attention")
    return Overview(space.name, space.now, attention, queues, pools, quotas, budgets, cluster)


def look_at_cluster(space: SpaceReader) -> Row:
    """How a node sees the cluster, which it tells also while nobody leads."""
    return space.get("/ops/cluster")


def lines(seen: Overview, width: int | None = None, height: int | None = None) -> list[Line]:
    """All of it as lines. width, height: of the terminal; what is too long is broken, cut or left out by sections."""
    all_sections = (_needs(seen, width), _queues(seen, width), _capacity(seen), _cluster(seen))
    sections = [section for section in all_sections if section]
    if height is not None:
        _shorten(sections, height - len(sections) + 1)
    return [line for number, section in enumerate(sections) for line in ([("", "")] if number else []) + section]


def _needs(seen: Overview, width: int | None) -> list[Line]:
    count = sum(seen.attention["counts"].values())
    if not count:
        return [("strong", f"{harmless(seen.space)}: nothing needs you")]
    heading = f"{harmless(seen.space)}: {count} thing{'s need' if count > 1 else ' needs'} you"
    rows = []
    for need in seen.attention["attention"]:
        told = f"{_age(need, seen.now):>4}  {harmless(with_relative_times(need['message'], seen.now))}"
        broken = [told] if width is None else wrap(told, width, subsequent_indent=INDENT)
        rows += [(need["severity"], text) for text in broken]
    return [("strong", heading), *rows]


def _age(need: Row, now: datetime) -> str:
    """How long it has been so; nothing where nobody knows since when."""
    return age(need["since"], now) if "since" in need else ""


def _queues(seen: Overview, width: int | None) -> list[Line]:
    if not seen.queues:
        return [("quiet", "no queue yet")]
    busiest = sorted(seen.queues, key=lambda queue: -queue["ready"])
    cells = [queue_cells(queue, seen.now) for queue in busiest]
    heading, *rows = table(HEADINGS, cells, width=width, cut=("QUEUE", "HELD BACK BY")).split("\n")
    return [("strong", heading), *(("", row) for row in rows)]


def _capacity(seen: Overview) -> list[Line]:
    rows: list[tuple[object, ...]] = []
    for pool in seen.pools:
        held = f"{pool['unitsInUse']} of {pool['unitsTotal']} held"
        rows.append(("pool", pool["name"], held, f"{pool['unitsAvailable']} free", _waiting(pool)))
    for quota in seen.quotas:
        taken = f"{quota['consumed']} of {quota['unitsLimit']} taken in {quota['windowSeconds']}s"
        left = f"{quota['remaining']} left"
        if quota["cooldownUntil"] is not None:
            left = f"cools down, again {relative(quota['cooldownUntil'], seen.now)}"
        rows.append(("quota", quota["name"], taken, left, _waiting(quota)))
    for budget in seen.budgets:
        spent, reserved, left = (
            budget.get(field) or money(budget[f"{field}Minor"], budget) for field in ("spent", "reserved", "available")
        )
        taken = f"{spent} spent, {reserved} reserved"
        rows.append(("budget", budget["name"], taken, f"{left} {budget['currency']} left", ""))
    if not rows:
        return []
    heading, *shown = table(("CAPACITY", "NAME", "TAKEN", "LEFT", ""), rows).split("\n")
    return [("strong", heading), *(("", row) for row in shown)]


def _cluster(seen: Overview) -> list[Line]:
    cluster = seen.cluster
    members = ", ".join(
        f"{member['id']} {member['state']}" + (f" {member['lag']} behind" if member["lag"] else "")
        for member in cluster["members"]
    )
    may_lose = cluster["mayLose"]
    heading = f"cluster {cluster['health'].lower().replace('_', ' ')}; it may lose {may_lose or 'no'} more"
    if cluster["refusesNewWork"]:
        heading += "; new work is refused for want of disk space"
    return [("strong" if cluster["health"] == "HEALTHY" else "bad", heading), ("", members)]


def money(minor: str, budget: Row) -> str:
    """Format minor units in major units, for nodes of a release without exact amounts."""
    return f"{Decimal(minor).scaleb(-budget['scale']):f}"


def _waiting(line: Row) -> str:
    return f"{line['waiting']} wait" if line["waiting"] else ""


def _shorten(sections: list[list[Line]], height: int) -> None:
    """Take rows from the longest section until all fit, or none can give more."""
    lengths = [len(section) for section in sections]
    while sum(lengths) > height and max(lengths) > SECTION_LINES_MIN:
        lengths[lengths.index(max(lengths))] -= 1
    for section, length in zip(sections, lengths, strict=True):
        if length < len(section):
            section[length - 1 :] = [("quiet", f"… and {len(section) - length + 1} more")]


EVERY_SECONDS = 2.0
KEY_SECONDS = 0.25  # after which a terminal of another size is noticed


def register(commands: "Commands") -> None:
    top = commands.add_parser(
        "top",
        help="watch what needs you, queues, capacity and the cluster, live",
        description="A space at a glance, live; q ends it. In a pipe it prints once.",
    )
    top.add_argument(
        "--every",
        type=float,
        default=EVERY_SECONDS,
        metavar="SECONDS",
        help="how often to look (default: %(default)s)",
    )
    add_connection_options(top, of_space=True)
    top.set_defaults(run=_run)


class Watcher:
    """Looks again and again, in a thread that dies with the program. seen, failure: the last of each."""

    def __init__(self, space: SpaceReader, seconds: float, seen: Overview) -> None:
        self.seen, self.failure = seen, ""
        self._seen_at = time.monotonic()
        self._space, self._seconds = space, seconds
        threading.Thread(target=self._look, daemon=True).start()

    @property
    def old_seconds(self) -> float:
        """How long ago that was seen."""
        return time.monotonic() - self._seen_at

    def _look(self) -> None:
        while True:
            time.sleep(self._seconds)
            try:
                self.seen, self.failure = look(self._space), ""
                self._seen_at = time.monotonic()
            except CommandError as error:
                self.failure = str(error).partition("\n")[0].rstrip(":")
                with suppress(CommandError):
                    self.seen = msgspec.structs.replace(self.seen, cluster=look_at_cluster(self._space))


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.of(arguments)
    seen = look(space)
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        print("\n".join(text for _, text in lines(seen)))
        return 0
    watcher = Watcher(space, max(arguments.every, 0.1), seen)
    with Screen() as screen:
        while screen.key(KEY_SECONDS) not in ("q", "Q"):
            width, height = screen.size
            room = max(height - 2, 0)
            screen.show([*lines(watcher.seen, width, room)[:room], ("", ""), _foot(watcher)])
    return 0


def _foot(watcher: Watcher) -> Line:
    if watcher.failure:
        return "bad", f"{watcher.failure}; this is how it was {span(watcher.old_seconds)} ago. q ends"
    return "quiet", "q ends"
