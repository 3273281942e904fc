"""What a person wants to see of a space at a glance: what needs them, the queues, how much is left, the cluster.

`look` asks, `lines` tells; in between is plain data, so that what is shown can be told again when the terminal changes.
"""

from datetime import datetime
from decimal import Decimal
from textwrap import wrap

import msgspec

from api.cli.ages import age, relative, with_relative_times
from api.cli.listing import Row
from api.cli.queues import HEADINGS, queue_cells
from api.cli.screen import Line
from api.cli.space_reader import SpaceReader
from api.cli.table import harmless, table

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
