"""Detect work that waits on itself, and fail one of its waits with a DeadlockError.

Code that holds a lease runs in `with holding(lease)`, and each wait on the private loop in `with waiting(...)`. A wait
that lasts a second looks for the leases whose holders wait for it (`frames.awaiters`), and reports them to the
cluster, which finds the cycles. Shorter waits and waits that block no lease send nothing.
"""

from runstate._core.runtime.frames import frame_leases
from runstate._core.waits.deadlocks.reports import observing
from runstate._core.waits.deadlocks.waits import waiting

holding = frame_leases.FrameLease

__all__ = ["holding", "observing", "waiting"]
