"""Support for `once` at feature level 1, where the cluster stores no fingerprints and cannot release a key.

This process keeps the fingerprints instead. A key whose function never started is reported as a non-final failure.
Letting its lease expire would delay waiters, and `maxLapses` expiries fail a key permanently. The number of such
failures is appended to the key's last error, and callers subtract it from the attempt count.
"""

from __future__ import annotations

import re
import warnings
from collections import OrderedDict
from collections.abc import Hashable, Mapping
from typing import Any

ATTEMPTS_MAX = 1_000_000  # the most that the cluster accepts
KEYS_REMEMBERED = 50_000

_UNSTARTED = re.compile(r" \[attempts that never started: (\d{1,7})\]\Z")
_fingerprints: OrderedDict[tuple[Hashable, str], str] = OrderedDict()  # used on the private loop only


def first_fingerprint(run: Hashable, key: str, fingerprint: str, *, remember: bool) -> str:
    """Return the fingerprint with which this process first used a key at level 1, or else the given one."""
    first = _fingerprints.get((run, key), fingerprint)
    if remember:
        _fingerprints[run, key] = first
        _fingerprints.move_to_end((run, key))
        if len(_fingerprints) > KEYS_REMEMBERED:
            _fingerprints.popitem(last=False)
    return first


def report_collision(name: str) -> None:
    """Warn that other processes cannot see a collision."""
    warnings.warn(
        f"once: different calls named {name!r} have the same key. This process keeps their results apart, but at "
        "feature level 1 another process may get the wrong one. Pass name= or key=, or upgrade all nodes, run "
        "`runstate cluster feature-level 2` and start a new run.",
        stacklevel=1,
    )


def failure(error: str, attempts: int, unstarted: int) -> dict[str, Any]:
    """Return the fields of `once.fail` that allow `attempts` attempts in addition to the unstarted ones."""
    note = f" [attempts that never started: {unstarted}]" if unstarted else ""
    return {"error": error + note, "maxAttempts": min(attempts + unstarted, ATTEMPTS_MAX)}


def last_error(response: Mapping[str, Any]) -> tuple[str, int]:
    """Return a key's last error and how many of its attempts never started."""
    error = response.get("lastError", "")
    note = _UNSTARTED.search(error)
    return (error, 0) if note is None else (error[: note.start()], min(int(note[1]), response["attempts"]))
