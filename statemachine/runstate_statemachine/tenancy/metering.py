"""How many operations an organization did this month, and the end of them by its plan.

An operation is a call to a space that went through the log and changed something. What is refused, a read, and a repeat
of the same request count nothing, and a call that waits counts once. Months are those of UTC, by the cluster's wall
time. At the plan's bound new work is refused to the end of the month. Renewals, hand-backs and settlements go on, and
count, so that what is used may be above the bound.

Each space has one record, which changes at most once an entry: what the entry did until then is in `Done`. A space that
goes leaves its count to its organization, so that nobody has more by deleting spaces.
"""

from __future__ import annotations

from collections.abc import Collection

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.errors import OPERATIONS_EXHAUSTED, ApiError
from runstate_statemachine.schema.periods import MONTH, next_start
from runstate_statemachine.schema.types import Record, time_text
from runstate_statemachine.store.tables import Store, Sum, Table
from runstate_statemachine.tenancy.organizations import Organization
from runstate_statemachine.tenancy.spaces import SPACES


class OperationCount(Record, frozen=True):
    """Operations of a month. of: a space, or the organization itself for its spaces that are gone.

    until_ms: wall time at which the month ends.
    """

    of: str
    organization_id: str
    until_ms: int
    operations: int


IN_MONTH: Sum[OperationCount] = Sum(group=lambda c: (c.organization_id, c.until_ms), amount=lambda c: c.operations)
COUNTS = Table("operation_counts", OperationCount, key=lambda c: c.of, watchable=False, indexes=(IN_MONTH,))


class EntryMeter:
    """Operations of the entry that is being applied, by space; by organization where a plan bounds them."""

    __slots__ = ("_bounded", "_in_space")

    def __init__(self) -> None:
        self._in_space: dict[str, int] = {}
        self._bounded: dict[str, int] = {}

    def add(self, context: Context, *, new_work: bool) -> None:
        """Count an operation that has changed something. Raises OPERATIONS_EXHAUSTED for new work above the bound."""
        organization: Organization = context.organization
        most = organization.plan.operations_per_month
        if most is not None:
            self._add_bounded(context, organization, most, new_work)
        space = context.space
        self._in_space[space] = self._in_space.get(space, 0) + 1

    def _add_bounded(self, context: Context, organization: Organization, most: int, new_work: bool) -> None:
        before = self._bounded.get(organization.id)
        if before is None:  # the plan may have been made in this entry
            rows = context.rows(SPACES)
            before = sum(n for space, n in self._in_space.items() if rows[space].organization_id == organization.id)
        if new_work:
            _require_left(context, organization, most, used(context, organization.id) + before)
        self._bounded[organization.id] = before + 1

    def record(self, store: Store, wall_now_ms: int) -> Collection[str]:
        """Put what the entry did into the records, when all of it is done. Returns the spaces where it did anything."""
        done, rows = self._in_space, store.rows(COUNTS)
        for space, operations in done.items():
            counted = rows.get(space)
            if counted is not None and counted.until_ms > wall_now_ms:
                of, until_ms = counted.organization_id, counted.until_ms
                rows.put(OperationCount(space, of, until_ms, counted.operations + operations))
            else:
                of = store.rows(SPACES)[space].organization_id
                rows.put(OperationCount(space, of, next_start(MONTH, wall_now_ms), operations))
        self._in_space = {}
        self._bounded.clear()
        return done


def used(view: View, organization_id: str) -> int:
    """Operations of the organization this month, up to the last entry."""
    return view.rows(COUNTS).total(IN_MONTH, (organization_id, month_end(view)))


def used_in_space(view: View, space_id: str) -> int:
    """As `used`, of one space."""
    counted = view.rows(COUNTS).get(space_id)
    return 0 if counted is None or counted.until_ms <= view.read_now_ms else counted.operations


def month_end(view: View) -> int:
    """Wall time at which the next month begins. A reader may ask in another month than that of the last entry."""
    return next_start(MONTH, view.read_now_ms)


def transfer_to_organization(context: Context, space_id: str) -> None:
    """Leave the count of a space that goes to its organization."""
    rows = context.rows(COUNTS)
    gone = rows.get(space_id)
    if gone is None:
        return
    rows.delete(space_id)
    if gone.until_ms > context.wall_now_ms:
        of = gone.organization_id
        others = rows.get(of)
        before = others.operations if others is not None and others.until_ms == gone.until_ms else 0
        rows.put(OperationCount(of, of, gone.until_ms, before + gone.operations))


def _require_left(view: View, organization: Organization, most: int, used: int) -> None:
    if used < most:
        return
    until_ms = month_end(view)
    raise ApiError(
        OPERATIONS_EXHAUSTED,
        f"{organization.name!r} has done {used} operations this month and its plan allows {most}; new work goes on at "
        f"{time_text(until_ms)}, or when the operator changes the plan. Renewals and hand-backs go on",
        retry_after_ms=until_ms - view.wall_now_ms,
        limit=most,
        used=used,
        resetsAt=time_text(until_ms),
    )
