"""Cache the API key, space and organization of authenticated callers.

These records rarely change. Any change to one of them, including a rollback, clears the whole cache, so the cache
always agrees with the records.
"""

from typing import Any, TypeAlias

from runstate_statemachine.store.index_updates import TableObserver

Caller: TypeAlias = tuple[Any, Any, Any]  # API key, space and organization records


class AuthCache(TableObserver):
    """Maps (hash of the secret, space ID) to the caller's records in `known`. Only successes are cached."""

    def __init__(self) -> None:
        self.known: dict[tuple[bytes, str], Caller] = {}

    def is_valid_at_any_time(self, actor: bytes, space: str) -> bool:
        """Return whether the caller is cached and its key has no expiry."""
        caller = self.known.get((actor, space))
        return caller is not None and caller[0].expires_at_ms is None

    def on_insert(self, key: Any, old: Any, new: Any) -> None:
        self.known.clear()

    def on_delete(self, key: Any, old: Any, new: Any) -> None:
        self.known.clear()

    def on_update(self, key: Any, old: Any, new: Any) -> None:
        self.known.clear()
