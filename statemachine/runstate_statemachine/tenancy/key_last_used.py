"""Record when each API key was last used, to the hour, so that operators can find unused keys.

Nodes collect the keys that they see and report them periodically with `keys.note-uses`. A request therefore adds
nothing to the log, and a key's record changes at most once per hour however many nodes it is used on.
"""

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Table

HOUR_MS = 3_600_000


class KeyUse(Record, frozen=True):
    """The last recorded use of a key, in wall time. Uses in the following hour are not recorded."""

    key: str
    space: str
    used_at_ms: int


IN_SPACE: Ordered[KeyUse] = Ordered(group=lambda u: u.space, order=lambda u: u.key, fixed=True)

KEY_USES = Table("key_uses", KeyUse, key=lambda u: u.key, space=lambda u: u.space, indexes=(IN_SPACE,))

cleanup_hooks.register_space("key uses", cleanup_hooks.delete_step(KEY_USES, IN_SPACE))


def is_noted(view: View, key_id: str) -> bool:
    """Return whether a use was recorded within the last hour."""
    before = view.rows(KEY_USES).get(key_id)
    return before is not None and view.read_now_ms < before.used_at_ms + HOUR_MS


def note(context: Context, key_id: str, space: str) -> None:
    """Record a use of the key, unless one was recorded within the last hour."""
    if not is_noted(context, key_id):
        context.rows(KEY_USES).put(KeyUse(key=key_id, space=space, used_at_ms=context.wall_now_ms))


def last(view: View, key_id: str) -> int | None:
    """Return the wall time of the last recorded use, or None if the key was never used."""
    use = view.rows(KEY_USES).get(key_id)
    return None if use is None else use.used_at_ms


def purge(context: Context, key_id: str) -> None:
    """Delete the record of a deleted key."""
    if key_id in context.rows(KEY_USES):
        context.rows(KEY_USES).delete(key_id)
