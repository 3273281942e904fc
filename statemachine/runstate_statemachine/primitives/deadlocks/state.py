"""Reports of blocked leases. A report lists the waits that must end before the lease's holder can release it.

Only the holder knows what it waits for, and its report can be out of date when it is applied. Each wait therefore has
an interval of log entries during which it certainly existed: from the entry that first reported it, to the report's
checkpoint. A checkpoint is the entry of an earlier response, which the holder had seen before it listed its waits.
Waits whose intervals overlap existed at the same time.

A report counts only while its lease is live, and expires unless it is repeated. The expiry uses wall time, so that a
report does not outlast a long election.
"""

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table

REPORT_MS = 15_000  # wall time for which a report counts

TASK, GROUP, POOL, CLAIM, ONCE = "task", "group", "pool", "claim", "once"


class Target(Record, frozen=True):
    """What a wait is for.

    Attributes:
        kind: TASK, GROUP, POOL, CLAIM or ONCE.
        id: ID of the task's message, the group, the pool, or the key's run.
        key: The key of a claim, `once` or pool.
        count: The units of a pool, or how many members of a group must end (0 to use the group's condition).
    """

    kind: str
    id: str
    key: str = ""
    count: int = 0


class ReportedWait(Record, frozen=True):
    """One wait that blocks a lease.

    Attributes:
        id: The client's name for the wait.
        since: Number of the entry that first reported it.
        deadline_ms: Wall time of its timeout, or None. It is fixed by the first report, so that the victim is stable.
        suspected: The client cannot prove that the holder waits. Such a wait never causes a DEADLOCK error.
    """

    id: str
    target: Target
    since: int
    deadline_ms: int | None
    suspected: bool


class Report(Record, frozen=True):
    """The waits that block one lease.

    Attributes:
        token: The lease's token.
        label: Names the lease in messages.
        checkpoint: Number of an entry after which all of the waits still existed, or 0.
        delivery: For a pool grant that was acquired with a delivery, that delivery's token. Its report has the waits.
    """

    token: str
    space: str
    label: str
    waits: tuple[ReportedWait, ...]
    checkpoint: int
    expires_at_ms: int
    delivery: str = ""


def find(view: View, token: str) -> Report | None:
    """Return the token's unexpired report in this space, or None. The caller checks that the lease is live."""
    report = view.rows(REPORTS).get(token)
    return report if report and report.space == view.space and report.expires_at_ms > view.wall_now_ms else None


def store(context: Context, report: Report, grants: list[tuple[str, str]]) -> None:
    """Replace a lease's report, or delete it if it has no waits. Reports do not count against the plan.

    `grants` has the token and label of each pool grant that is released together with the lease.
    """
    rows = context.rows(REPORTS)
    links = [Report(token, report.space, label, (), 0, report.expires_at_ms, report.token) for token, label in grants]
    for row in (report, *links):
        if report.waits:
            rows.put(row)
        elif rows.get(row.token) is not None:
            rows.delete(row.token)
        else:
            continue
        context.unmetered_changes += 1


def _expire(context: Context, report: Report) -> None:
    context.rows(REPORTS).delete(report.token)


IN_SPACE: Ordered[Report] = Ordered(group=lambda r: r.space, order=lambda r: r.token, fixed=True)

REPORTS = Table(
    "wait_reports",
    Report,
    key=lambda r: r.token,
    space=lambda r: r.space,
    weight=lambda r: 512 + len(r.label) + sum(256 + len(wait.target.key) for wait in r.waits),
    indexes=(IN_SPACE,),
    due=(Due("wait-reports.expire", "wall", at=lambda r: r.expires_at_ms, run=_expire),),
)

cleanup_hooks.register_space("wait_reports", cleanup_hooks.delete_step(REPORTS, IN_SPACE))
