"""Keep the key of a purged run ended until the run's retention period is over.

Otherwise a repeated request would get a new, active run, and do its work again. A tombstone cannot serve for this,
because it is dropped with the events, which in a busy space is after minutes. The record is charged to the space, which
bounds their number. It has only a hash of the key, so it can outlast an erasure.
"""

from hashlib import blake2b

from msgspec import UNSET

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context
from runstate_statemachine.runs import retention
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS, Run
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table, group_and_order


class EndedKey(Record, frozen=True):
    """`state` is the one in which the run had ended, and `forget_at_ms` is wall time."""

    parent_id: str
    key_digest: str
    space: str
    state: str
    forget_at_ms: int


def keep(context: Context, run: Run) -> None:
    """Remember the key of a run that is being purged, unless its parent takes no new child anyway."""
    parent = context.rows(RUNS).get(run.parent_id)
    if run.key is UNSET or parent is None or runs.ended(context, parent) is not None:
        return
    forget_at_ms = run.forget_at_ms or context.wall_now_ms + retention.planned_ms(context)
    ended = EndedKey(parent.id, _digest(run.key), run.space, runs.own_state(context, run), forget_at_ms)
    context.rows(ENDED_KEYS).put(ended)


def find(context: Context, parent: Run, key: str) -> EndedKey | None:
    return context.rows(ENDED_KEYS).get((parent.id, _digest(key)))


def pass_to(context: Context, ended: EndedKey, run: Run) -> Run:
    """End a new run like the purged one that had its key. It keeps the key for the rest of the period."""
    forget(context, ended)
    runs.retain_until(context, runs.end(context, run, ended.state), ended.forget_at_ms, shorten=True)
    return context.rows(RUNS)[run.id]


def forget(context: Context, ended: EndedKey) -> None:
    context.rows(ENDED_KEYS).delete((ended.parent_id, ended.key_digest))


def _digest(key: str) -> str:
    """Unlike `Run.key_digest`, this omits the parent's ID, which an import changes."""
    return blake2b(key.encode(), digest_size=16).hexdigest()


IN_PARENT: Ordered[EndedKey] = Ordered(
    group=lambda e: e.parent_id, order=lambda e: e.key_digest, fixed=True, key=group_and_order
)

ENDED_KEYS = Table(
    "ended_keys",
    EndedKey,
    key=lambda e: (e.parent_id, e.key_digest),
    space=lambda e: e.space,
    indexes=(IN_PARENT,),
    due=(Due("ended-keys.forget", "wall", at=lambda e: e.forget_at_ms, run=forget),),
    settled=lambda _: True,
    segments_since=9,
)

cleanup_hooks.register_run("ended_keys", remove=cleanup_hooks.delete_step(ENDED_KEYS, IN_PARENT))
