"""A job's ancestors, its children, its cost and the jobs that it waits for, for `runstate explain`."""

from collections.abc import Iterator
from datetime import datetime
from decimal import Decimal

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.listing import SHOWN_NAMES_MAX, Row
from runstate_api.cli.common.task_status import count_text, state_text, status_details
from runstate_api.cli.core.table import table, terminal_width
from runstate_statemachine.schema.plurals import pluralize

CHILDREN_SHOWN = 30


def fetch_family(space: SpaceReader, task: Row) -> Row:
    """Return a task's family with the first page of its children. `cost` is what all have spent."""
    family = space.get(f"/tasks/{task['id']}/family", limit=CHILDREN_SHOWN)
    return family | {"cost": space.get(f"/tasks/{task['id']}/cost")}


def family_lines(family: Row, task: Row, now: datetime) -> Iterator[str]:
    """Yield the lines about other jobs. The caller sanitizes them."""
    path = [_name(ancestor) for ancestor in family["ancestors"]]
    if family["moreAncestors"]:
        path.insert(0, "…" if path else "a job that has been purged")
    if path:
        yield from ("", f"Sent by: {' > '.join(path)}")
    if awaited := list(_awaited_lines(task.get("waitsFor", {}))):
        yield from ("", *awaited[:SHOWN_NAMES_MAX])
        if len(awaited) > SHOWN_NAMES_MAX:
            yield f"… and {len(awaited) - SHOWN_NAMES_MAX} more; --json prints them all"
    if family["counts"]:
        yield from ("", *_children_lines(family, task, now))
    if Decimal(family["cost"]["cost"]) or family["cost"]["partial"]:
        yield from ("", *_cost_lines(family["cost"]))


def _cost_lines(cost: Row) -> Iterator[str]:
    estimated = f", including {cost['estimatedCost']} estimated" if Decimal(cost["estimatedCost"]) else ""
    amount = f"{'at least ' if cost['partial'] else ''}{cost['cost']} USD"
    yield f"Cost of the job and its sub-agents: {amount}{estimated}"
    if cost["partial"]:
        yield "This total is partial, because the family is too large for one read"
    if cost["withoutHistory"]:
        yield f"It omits any model calls of {pluralize(cost['withoutHistory'], 'job')} without a history"


def _name(task: Row) -> str:
    return f"{task['label']!r} ({task['id']})"


def _awaited_lines(waits: Row) -> Iterator[str]:
    for group in waits.get("groups", ()):
        unfinished = f"{group['pending']} of {pluralize(group['members'], 'job')} unfinished"
        yield f"It waits for a gather with {unfinished}, in run {group['scopeId']}"
    for task in waits.get("tasks", ()):
        yield f"It waits for the job {_name(task)}"


def _children_lines(family: Row, task: Row, now: datetime) -> Iterator[str]:
    total = sum(family["counts"].values())
    counts = ", ".join(
        f"{count} {'paused' if state == 'POSTPONED' else state.lower()}" for state, count in family["counts"].items()
    )
    yield f"It has sent {pluralize(total, 'job')}: {counts}"
    rows = [_cells(child["task"], child["children"], now) for child in family["children"]]
    yield table(("ID", "STATE", "LABEL", "CHILDREN", "DETAILS"), rows, width=terminal_width(), cut=("LABEL", "DETAILS"))
    command = f"runstate jobs --parent {task['id']}"
    if total > len(rows):
        yield f"… and {total - len(rows)} more; `{command} --state all` lists them"
    if family["waiting"]["count"]:
        yield f"Children that await a message: {count_text(family['waiting'])}; `{command} --waiting` lists them"


def _cells(task: Row, children: int, now: datetime) -> tuple[object, ...]:
    return task["id"], state_text(task), task["label"], children or None, status_details(task, now)
