"""Which tasks belong to which task groups, how each ended, and what was said of its result. The rules are in `groups`.

A member is counted by indexes over these records alone. They change while the group is undecided and never afterwards,
so the counts of a group that was decided stay those by which it was. A task may be in several groups.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Sum, Table

ACCEPTED = "ACCEPTED"
REJECTED = "REJECTED"


class Member(Record, frozen=True):
    """ended: the state in which the task ended; "" while that is not noted. verdict: ACCEPTED or REJECTED; "" for none.

    What ended other than SUCCEEDED is rejected by that. unheard: the group was decided before that, and is not told.
    """

    group_id: str
    task_id: str
    space: str
    ended: str = ""
    verdict: str = ""
    unheard: bool = False


@dataclass(frozen=True, slots=True)
class Counts:
    """Of the members of a group. ended: whose task has ended, whatever was said of it."""

    members: int
    accepted: int
    rejected: int
    ended: int


def counts(view: View, group_id: str) -> Counts:
    """How many members the group has."""
    rows = view.rows(MEMBERS)
    return Counts(
        members=rows.count(IN_GROUP, group_id),
        accepted=rows.total(VERDICTS, (group_id, ACCEPTED)),
        rejected=rows.total(VERDICTS, (group_id, REJECTED)),
        ended=rows.total(ENDED, group_id),
    )


def find(view: View, group_id: str, task_id: str) -> Member | None:
    """The task as a member of the group."""
    return view.rows(MEMBERS).get((group_id, task_id))


def awaiting(view: View, task_id: str, after: str | None = None) -> Iterator[Member]:
    """The task in all groups that are to learn of its end, in the order of their ids, behind the given one."""
    return view.rows(MEMBERS).ordered(AWAITING, task_id, after=after)


def remove(context: Context, group_id: str, budget: int) -> int:
    """Delete members of a group. Returns how many; below budget: none is left."""
    rows = context.rows(MEMBERS)
    found = [member.task_id for member in islice(rows.ordered(IN_GROUP, group_id), budget)]
    for task_id in found:
        rows.delete((group_id, task_id))
    return len(found)


# ---------------------------------------------------------------------- the table

IN_GROUP: Ordered[Member] = Ordered(group=lambda m: m.group_id, order=lambda m: m.task_id)
AWAITING: Ordered[Member] = Ordered(
    group=lambda m: None if m.ended or m.unheard else m.task_id, order=lambda m: m.group_id
)
VERDICTS: Sum[Member] = Sum(group=lambda m: (m.group_id, m.verdict) if m.verdict else None)
ENDED: Sum[Member] = Sum(group=lambda m: m.group_id if m.ended else None)

MEMBERS = Table(
    "group_members",
    Member,
    key=lambda m: (m.group_id, m.task_id),
    space=lambda m: m.space,
    indexes=(IN_GROUP, AWAITING, VERDICTS, ENDED),
)
