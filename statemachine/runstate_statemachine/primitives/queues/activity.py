"""Per-queue activity for diagnostics: when a delivery last started or ended, and the typical duration of an attempt.

Empty polls are not written to the log, so the time of the last poll is unknown. Diagnostics infer it: a worker that
polls always receives work that can start. If such work exists and the queue shows no activity, no worker is polling. A
worker skips the tasks whose history it cannot replay, so this is also inferred for each format.

Updates are limited to one per UPDATE_INTERVAL_MS for each measurement, which keeps the overhead low on a busy queue. No
operation depends on these records. They do not count against the space's storage limit, because each queue has at most
one and a delivery must not fail when the space is full.
"""

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Table

UPDATE_INTERVAL_MS = 1_000  # wall time
SAMPLES_MAX = 31  # attempt durations kept per queue
SAMPLES_MIN = 3  # needed to report a median


class QueueActivity(Record, frozen=True):
    """Recent activity of one queue.

    Attributes:
        moved_at_ms: Wall time at which a delivery last started or ended.
        lengths: Sampled durations of recent successful attempts in milliseconds, oldest first.
        measured_at_ms: Wall time at which the newest sample was added.
        by_format: `moved_at_ms` for the workers that can replay history format 1, 2 and so on.
    """

    mailbox_id: str
    space: str
    moved_at_ms: int
    lengths: tuple[int, ...] = ()
    measured_at_ms: int = 0
    by_format: tuple[int, ...] | UnsetType = UNSET


def record_activity(context: Context, mailbox_id: str, worker_format: int, length_ms: int | None = None) -> None:
    """Record that a delivery started or ended. `length_ms` is the duration of a successful attempt.

    `worker_format` is the highest history format that the worker can replay, or 0.
    """
    rows, now_ms = context.rows(ACTIVITY), context.wall_now_ms
    known = rows.get(mailbox_id)
    if known is None:
        known = rows.put(QueueActivity(mailbox_id, context.space, now_ms))
    if length_ms is not None and now_ms - known.measured_at_ms >= UPDATE_INTERVAL_MS:
        lengths = (*known.lengths, length_ms)[-SAMPLES_MAX:]
        known = rows.put(replace(known, moved_at_ms=now_ms, lengths=lengths, measured_at_ms=now_ms))
    elif now_ms - known.moved_at_ms >= UPDATE_INTERVAL_MS:
        known = rows.put(replace(known, moved_at_ms=now_ms))
    if worker_format and now_ms - last_activity_ms(context, mailbox_id, worker_format) >= UPDATE_INTERVAL_MS:
        rows.put(replace(known, by_format=(now_ms,) * worker_format + (known.by_format or ())[worker_format:]))


def last_activity_ms(view: View, mailbox_id: str, history_format: int = 0) -> int:
    """Return the wall time of the last activity, accurate to UPDATE_INTERVAL_MS, or 0 if there was none.

    With `history_format`, only the workers that can replay it count.
    """
    known = view.rows(ACTIVITY).get(mailbox_id)
    times = () if known is None else (known.moved_at_ms, *(known.by_format or ()))
    return times[history_format] if history_format < len(times) else 0


def median_duration_ms(view: View, mailbox_id: str) -> int | None:
    """Return the median duration of recent successful attempts, or None if there are too few samples."""
    known = view.rows(ACTIVITY).get(mailbox_id)
    if known is None or len(known.lengths) < SAMPLES_MIN:
        return None
    return sorted(known.lengths)[len(known.lengths) // 2]


IN_SPACE: Ordered[QueueActivity] = Ordered(group=lambda p: p.space, order=lambda p: p.mailbox_id, fixed=True)

ACTIVITY = Table("paces", QueueActivity, key=lambda p: p.mailbox_id, indexes=(IN_SPACE,))

cleanup_hooks.register_space("paces", remove=cleanup_hooks.delete_step(ACTIVITY, IN_SPACE))
