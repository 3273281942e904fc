"""Verbs for shared capacity: `limit` and `take` use a quota (rate), and `slots` uses a pool (concurrency)."""

from runstate.limits.limit import LimitVerbs
from runstate.limits.slots import SlotsVerbs


class CapacityVerbs(LimitVerbs, SlotsVerbs):
    """Mixin that adds `limit`, `take` and `slots` to `Runstate`."""
