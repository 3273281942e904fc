"""Keep `once` fingerprints in this process at feature level 1, where the cluster stores none."""

from __future__ import annotations

import warnings
from collections import OrderedDict
from collections.abc import Hashable

KEYS_REMEMBERED = 50_000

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
