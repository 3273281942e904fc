"""Count each organization's operations per month, and enforce its plan's limit.

A request to a space counts if it went through the log and changed something. Rejected requests, reads and replayed
retries do not count, and a request that waits counts once. A request with several steps, such as a bulk submission,
counts once per step, and is accepted whole if any of the plan is left. Months are UTC months of the cluster's
wall time.

At the limit, new work is rejected until the month ends. Renewals, releases and settlements still succeed and still
count, so usage can exceed the limit.

Each space has one record, which `EntryMeter` updates at most once per entry. A deleted space's count is transferred to
its organization, so deleting spaces does not reset usage.
"""

from collections.abc import Collection

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.errors import OPERATIONS_EXHAUSTED, ApiError
from runstate_statemachine.schema.periods import MONTH, next_start
from runstate_statemachine.schema.types import Record, time_text
from runstate_statemachine.store.tables import Store, Sum, Table
from runstate_statemachine.tenancy.organizations import Organization
from runstate_statemachine.tenancy.spaces import SPACES


class OperationCount(Record, frozen=True):
    """The operations of one month.

    Attributes:
        of: A space ID, or the organization ID for the total of its deleted spaces.
        until_ms: The wall time at which the month ends.
    """

    of: str
    organization_id: str
    until_ms: int
    operations: int


IN_MONTH: Sum[OperationCount] = Sum(group=lambda c: (c.organization_id, c.until_ms), amount=lambda c: c.operations)
COUNTS = Table("operation_counts", OperationCount, key=lambda c: c.of, watchable=False, indexes=(IN_MONTH,))


class EntryMeter:
    """Counts the operations of the current entry per space, and per organization if its plan has a limit."""

    __slots__ = ("_bounded", "_in_space")

    def __init__(self) -> None:
        self._in_space: dict[str, int] = {}
        self._bounded: dict[str, int] = {}

    def add(self, context: Context, *, new_work: bool) -> None:
        """Count an operation that changed something. Raises OPERATIONS_EXHAUSTED for new work over the limit."""
        organization: Organization = context.organization
        most, count = organization.plan.operations_per_month, context.metered_steps or 1
        if most is not None:
            self._add_bounded(context, organization, most, count, new_work)
        space = context.space
        self._in_space[space] = self._in_space.get(space, 0) + count

    def _add_bounded(self, context: Context, organization: Organization, most: int, count: int, new_work: bool) -> None:
        before = self._bounded.get(organization.id)
        if before is None:  # this entry may have set the limit after earlier operations
            rows = context.rows(SPACES)
            before = sum(n for space, n in self._in_space.items() if rows[space].organization_id == organization.id)
        if new_work:
            _require_left(context, organization, most, used(context, organization.id) + before)
        self._bounded[organization.id] = before + count

    def record(self, store: Store, wall_now_ms: int) -> Collection[str]:
        """Write the counts at the end of the entry, and return the spaces that had operations."""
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
    """Return the organization's operations this month, excluding the entry that is being applied."""
    return view.rows(COUNTS).total(IN_MONTH, (organization_id, month_end(view)))


def used_in_space(view: View, space_id: str) -> int:
    """Return the space's operations this month."""
    counted = view.rows(COUNTS).get(space_id)
    return 0 if counted is None or counted.until_ms <= view.read_now_ms else counted.operations


def month_end(view: View) -> int:
    """Return the wall time at which the month ends. For a query, this can be a later month than the last entry's."""
    return next_start(MONTH, view.read_now_ms)


def transfer_to_organization(context: Context, space_id: str) -> None:
    """Add a deleted space's count to its organization."""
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
        f"organization {organization.name!r} has used {used} operations this month and its plan allows {most}; "
        f"new work is rejected until {time_text(until_ms)} or until the operator changes the plan",
        retry_after_ms=until_ms - view.wall_now_ms,
        limit=most,
        used=used,
        resetsAt=time_text(until_ms),
    )
