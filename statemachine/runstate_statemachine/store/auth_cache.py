"""Who calls: the API key, the space and the organization behind a request, as they were found the last time.

A key makes many requests between two changes of these records. Any change of one, also one that is undone, has all be
looked up anew; so what is known here is never anything but what the records say.
"""

from __future__ import annotations

from typing import Any, TypeAlias

from runstate_statemachine.store.index_updates import TableObserver

Caller: TypeAlias = tuple[Any, Any, Any]  # the records of the key, its space, and the organization of that


class AuthCache(TableObserver):
    """known: by the hash of the secret and the space that is called. Only who may call has a place here."""

    def __init__(self) -> None:
        self.known: dict[tuple[bytes, str], Caller] = {}

    def on_insert(self, key: Any, old: Any, new: Any) -> None:
        self.known.clear()

    def on_delete(self, key: Any, old: Any, new: Any) -> None:
        self.known.clear()

    def on_update(self, key: Any, old: Any, new: Any) -> None:
        self.known.clear()
