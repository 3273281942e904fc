"""Records of what a postponed task, the *parent*, waits for.

Each record names one *target*, a task or a group. It wakes the parent when the target ends, and keeps the target's
results until the parent names other targets or ends. `DESIGN.md` has the reasons.
"""

from collections.abc import Sequence

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Counts, Ordered, Table, group_and_order

WAITS_MAX = 256  # per parent, which can follow as many further tasks
ENDED = 1 << 31  # the progress of a target that has ended; until then, a group's progress counts its ended members
RETRIED = ENDED + 1  # the progress of a task that has a successor


class JobWait(Record, frozen=True):
    """One target of a parent.

    Attributes:
        parent_id: The parent's message ID.
        position: Its index in the parent's list.
        delivery: The lease generation of the delivery that ended with this list. It wakes the parent after no other.
        target_id: The ID of a group, or the message ID of a task.
        wakes_at: The target's progress that wakes the parent, or None if the record only keeps results.
        is_certain: Whether the parent cannot continue without the target.
        keeps: The ID of a task's first generation, and those of the runs that contain the target but not the parent.
    """

    parent_id: str
    position: int
    space: str
    delivery: int
    target_id: str
    is_group: bool
    wakes_at: int | None
    is_certain: bool
    keeps: tuple[str, ...]


def replace_all(context: Context, parent_id: str, waits: Sequence[JobWait]) -> None:
    """Replace the records of a parent."""
    rows = context.rows(JOB_WAITS)
    for key in list(rows.ordered_keys(OF_PARENT, parent_id)):
        rows.delete(key)
    for wait in waits:
        rows.put(wait)


def count(view: View, parent_id: str) -> int:
    return view.rows(JOB_WAITS).count(OF_PARENT, parent_id)


def can_wake(view: View, parent_id: str, delivery: int) -> bool:
    """Return whether a target can still end the delay that followed a delivery."""
    return view.rows(JOB_WAITS).count(OF_PAUSE, (parent_id, delivery)) > 0


def is_kept(view: View, id_: str) -> bool:
    """Return whether a parent needs a run, or the job whose first generation has this task ID."""
    return view.rows(JOB_WAITS).total(KEPT, (view.space, id_)) > 0


OF_PARENT: Ordered[JobWait] = Ordered(
    group=lambda w: w.parent_id, order=lambda w: w.position, fixed=True, key=group_and_order
)
WAKING: Ordered[JobWait] = Ordered(
    group=lambda w: None if w.wakes_at is None else w.target_id, order=lambda w: (w.wakes_at, w.parent_id, w.position)
)
OF_PAUSE: Ordered[JobWait] = Ordered(
    group=lambda w: (w.parent_id, w.delivery) if w.wakes_at else None, order=lambda w: w.position
)
CERTAIN: Ordered[JobWait] = Ordered(
    group=lambda w: (w.parent_id, w.delivery) if w.is_certain and w.wakes_at else None, order=lambda w: w.position
)
KEPT: Counts[JobWait] = Counts(groups=lambda w: tuple([(w.space, id_) for id_ in w.keeps]), fixed=True)
IN_SPACE: Ordered[JobWait] = Ordered(group=lambda w: w.space, order=lambda w: (w.parent_id, w.position), fixed=True)

JOB_WAITS = Table(
    "job_waits",
    JobWait,
    key=lambda w: (w.parent_id, w.position),
    space=lambda w: w.space,
    weight=lambda w: 256 + 32 * len(w.keeps),
    watchable=False,
    indexes=(OF_PARENT, WAKING, OF_PAUSE, CERTAIN, KEPT, IN_SPACE),
)

cleanup_hooks.AWAITED_CHECKS.append(is_kept)
cleanup_hooks.register_space("job_waits", cleanup_hooks.delete_step(JOB_WAITS, IN_SPACE))
