"""The slots that `call_through` takes in a program's own queue.

A call that waits for other calls of its job must hold none, because those may need it. So a replay requests a slot only
for a new call, and an interrupted call releases its slots before it waits for its siblings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from runstate._core.runtime.signals import Flag
from runstate._core.work.call_tracking import setting

QUEUE_SLOTS: ContextVar[tuple[QueueSlot, ...]] = ContextVar("runstate_queue_slots", default=())  # around the caller


class QueueSlot:
    """One call's place in the queue. Any thread can use it.

    Attributes:
        granted: Set when the queue has started the call's task. It has a reason if the queue has failed to.
        released: Ends that task.
    """

    def __init__(self, add_task: Callable[[], object]) -> None:
        self.granted = Flag()
        self.released = Flag()
        self._requested = Flag()
        self._requested.add_callback(add_task)

    def request(self) -> Flag:
        """Add the task to the queue, unless that is done. Return `granted`."""
        self._requested.set()
        return self.granted

    def raise_if_refused(self) -> None:
        if self.granted.reason is not None:
            raise self.granted.reason

    @contextmanager
    def held(self) -> Iterator[None]:
        """Surround the work that needs the slot."""
        try:
            with setting(QUEUE_SLOTS, (*QUEUE_SLOTS.get(), self)):
                yield
        finally:
            self.released.set()
