"""Run one attempt of a synchronous handler in a thread, on behalf of the worker's event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from runstate._operations.consuming.deliveries import LeasedMessage
from runstate._runtime.threads import start_in_thread
from runstate.signals import Signal, call_in


class HandlerThread:
    """A running attempt."""

    def __init__(self, received: LeasedMessage, call: Callable[[], object]) -> None:
        """Start `call`, which runs the attempt's hooks and the handler."""
        self._received = received
        self._loop = asyncio.get_running_loop()
        self._outcome = start_in_thread(call)

    def _resolve(self, error: BaseException | None) -> None:
        if not self._outcome.done():
            self._outcome.set_result((None, error))

    async def wait(self, ending: Signal) -> None:
        """Wait for the attempt to end, unless the worker is `ending` and the job's lease is lost.

        A thread cannot be cancelled, so a handler that has lost its job must not block the shutdown.
        """

        def on_lost() -> None:
            remove = ending.add_callback(lambda: call_in(self._loop, self._resolve, None))
            self._outcome.add_done_callback(lambda _: remove())

        remove_on_lost = self._received.lease.signal.add_callback(lambda: call_in(self._loop, on_lost))
        try:
            _, error = await self._outcome
        finally:
            remove_on_lost()
        if error is not None:
            raise error
