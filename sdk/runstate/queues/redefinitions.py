"""Let a running worker follow a queue that is defined again, as when a notebook's cell is edited."""

from __future__ import annotations

from typing import Any

from runstate._core.identity.definitions import define
from runstate._core.runtime.reporting import report
from runstate.queues.queue import ON_DEFINITION, Queue


class ServedQueue:
    """The definition with which a worker handles a queue's next job. It sees new ones inside its `with` block."""

    def __init__(self, queue: Queue[Any, Any], *, follows: bool) -> None:
        """With `follows`, a later definition through the same client replaces `queue`."""
        self.queue = queue
        self._follows = follows

    def __enter__(self) -> ServedQueue:
        ON_DEFINITION.add(self._redefine)
        return self

    def __exit__(self, *_: object) -> None:
        ON_DEFINITION.discard(self._redefine)
        self.queue.origin = None  # another handler may follow, as in the next test of a suite

    def _redefine(self, new: Queue[Any, Any]) -> None:
        """Adopt a new definition, or warn if it is an edit that the worker cannot adopt."""
        if new.name != self.queue.name:
            return
        follows, before, after = self._follows and new.run is self.queue.run, self.queue.settings, new.settings
        kept = None
        if follows and (before.durable is None) == (after.durable is None):
            self.queue = new
            if (before.concurrency, before.lease_seconds) != (after.concurrency, after.lease_seconds):
                kept = "its concurrency= and lease="
        elif follows or _is_edit(self.queue.handler, new.handler):
            kept = "the earlier handler"
        if kept is not None:
            report(f"queue {new.name!r}: a running worker keeps {kept}. Restart it to use the new definition.")


def _is_edit(earlier: Any, handler: Any) -> bool:
    old, new = define(earlier), define(handler)
    return old.name == new.name and old.code != new.code
