"""When each API key was used last, to the hour: enough to find the keys that nobody needs any more.

Nodes remember who asked, and say now and then which keys were among them (`keys.note-uses`). So a request leaves no
trace in the log, and a key costs one change an hour at most, however many nodes it is used at.
"""

from __future__ import annotations

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Table

HOUR_MS = 3_600_000


class KeyUse(Record, frozen=True):
    """used_at_ms: wall time; the key may have been used in the hour behind it as well."""

    key: str
    space: str
    used_at_ms: int


IN_SPACE: Ordered[KeyUse] = Ordered(group=lambda u: u.space, order=lambda u: u.key, fixed=True)

KEY_USES = Table("key_uses", KeyUse, key=lambda u: u.key, space=lambda u: u.space, indexes=(IN_SPACE,))

cleanup_hooks.register_space("key uses", cleanup_hooks.delete_step(KEY_USES, IN_SPACE))


def is_noted(view: View, key_id: str) -> bool:
    """Whether a use of this moment would change nothing."""
    before = view.rows(KEY_USES).get(key_id)
    return before is not None and view.read_now_ms < before.used_at_ms + HOUR_MS


def note(context: Context, key_id: str, space: str) -> None:
    """The key was used a moment ago."""
    if not is_noted(context, key_id):
        context.rows(KEY_USES).put(KeyUse(key=key_id, space=space, used_at_ms=context.wall_now_ms))


def last(view: View, key_id: str) -> int | None:
    """Wall time, None for a key that was never used."""
    use = view.rows(KEY_USES).get(key_id)
    return None if use is None else use.used_at_ms


def purge(context: Context, key_id: str) -> None:
    """The key is gone."""
    if key_id in context.rows(KEY_USES):
        context.rows(KEY_USES).delete(key_id)
