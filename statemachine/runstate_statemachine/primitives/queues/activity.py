"""How a mailbox goes: when something in it last changed hands, and how long an attempt usually takes.

Who asks for work and gets none leaves no trace in the log, so nobody can say when a mailbox was last asked. It need not
be said: while something could be had, whoever asks gets it. So what could start and has not changed hands for a while
is what nobody asks for.

Noted at most once every NOTE_MS, so that a busy mailbox pays nothing for it; nothing is decided by it. No space pays
for the records: there is one a mailbox at most, and handing out must not fail for lack of room.
"""

from __future__ import annotations

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Table

UPDATE_INTERVAL_MS = 1_000  # wall time
SAMPLES_MAX = 31  # attempts that are remembered
SAMPLES_MIN = 3  # below that nothing is usual


class QueueActivity(Record, frozen=True):
    """Times are wall time. moved_at_ms: when something was last handed out or came back. lengths: of the last attempts
    that succeeded, in milliseconds, the newest last; one in NOTE_MS at most. measured_at_ms: when the newest was added.
    """

    mailbox_id: str
    space: str
    moved_at_ms: int
    lengths: tuple[int, ...] = ()
    measured_at_ms: int = 0


def record_activity(context: Context, mailbox_id: str, length_ms: int | None = None) -> None:
    """Something in the mailbox was handed out, or came back. length_ms: of an attempt that succeeded."""
    rows, now_ms = context.rows(ACTIVITY), context.wall_now_ms
    known = rows.get(mailbox_id)
    if known is None:
        known = rows.put(QueueActivity(mailbox_id, context.space, now_ms))
    if length_ms is not None and now_ms - known.measured_at_ms >= UPDATE_INTERVAL_MS:
        lengths = (*known.lengths, length_ms)[-SAMPLES_MAX:]
        rows.put(QueueActivity(mailbox_id, known.space, now_ms, lengths, now_ms))
    elif now_ms - known.moved_at_ms >= UPDATE_INTERVAL_MS:
        rows.put(QueueActivity(mailbox_id, known.space, now_ms, known.lengths, known.measured_at_ms))


def last_activity_ms(view: View, mailbox_id: str) -> int:
    """Wall time at which something last changed hands, to within NOTE_MS; 0 for never."""
    known = view.rows(ACTIVITY).get(mailbox_id)
    return 0 if known is None else known.moved_at_ms


def median_duration_ms(view: View, mailbox_id: str) -> int | None:
    """The median length of the last attempts that succeeded; None while there are too few."""
    known = view.rows(ACTIVITY).get(mailbox_id)
    if known is None or len(known.lengths) < SAMPLES_MIN:
        return None
    return sorted(known.lengths)[len(known.lengths) // 2]


IN_SPACE: Ordered[QueueActivity] = Ordered(group=lambda p: p.space, order=lambda p: p.mailbox_id, fixed=True)

ACTIVITY = Table("paces", QueueActivity, key=lambda p: p.mailbox_id, indexes=(IN_SPACE,))

cleanup_hooks.register_space("paces", remove=cleanup_hooks.delete_step(ACTIVITY, IN_SPACE))
