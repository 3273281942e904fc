"""Count the calls of a job or a `once` function, so that each of its attempts gives a call the same identity."""

from __future__ import annotations

from collections import Counter
from weakref import WeakKeyDictionary

from runstate._core.identity.keys import hash_args
from runstate._core.runtime import frame_leases, native
from runstate._core.work.job_context import JOB

# For each attempt, the number of its calls with each identity.
_counts: WeakKeyDictionary[object, Counter[str]] = WeakKeyDictionary()
_lock = native.Lock()


def count_call(identity: str) -> str:
    """Return what identifies this call in each attempt of the innermost `once` function or job, or "" outside one."""
    if (sender := _find_sender()) is None:
        return ""
    attempt, shared = sender
    with _lock:
        counts = _counts.setdefault(attempt, Counter())
        counts[identity] += 1
        return hash_args([*shared, counts[identity]])


def _find_sender() -> tuple[object, list[str]] | None:
    """Return the sender's present attempt, and what all its attempts share."""
    job = JOB.get()
    for lease in reversed(frame_leases.inherited_leases()):
        if job is not None and lease is job.delivery.lease:
            break
        if lease.work_id is not None:
            return lease, [lease.body["key"], lease.work_id]
    if job is None:
        return None
    message = job.delivery.message
    # An imported `originId` alone can be another job's. What `consume` receives has none.
    return job, [message["originId"], message["taskKey"]] if "originId" in message else [message["id"]]
