"""Hash a series of lists, each of which mostly begins like the one before."""

from __future__ import annotations

import hashlib


class PrefixHasher:
    """Computes `hash_args` from pieces of canonical JSON, which commas join. Thread-safe.

    It continues from the prefix that the last two lists had in common.
    """

    def __init__(self) -> None:
        self._last: list[str] = []
        self._checkpoint = (list[str](), hashlib.sha256(b"["))

    def __call__(self, pieces: list[str]) -> str:
        last = self._last
        prefix, state = self._checkpoint
        if pieces[: len(prefix)] == prefix and len(prefix) < len(pieces):
            start = len(prefix)
            state = state.copy()
        else:
            start = 0
            state = hashlib.sha256(b"[")
        end = start
        while end < min(len(pieces) - 1, len(last)) and pieces[end] == last[end]:
            end += 1
        state.update(",".join([*pieces[start:end], ""]).encode())
        self._checkpoint = (pieces[:end], state.copy())
        self._last = pieces
        state.update(f"{','.join(pieces[end:])}]".encode())
        return state.hexdigest()[:32]
