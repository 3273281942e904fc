"""Run one attempt of a synchronous handler in a thread, on behalf of the worker's event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from runstate._operations.consuming.deliveries import LeasedMessage
from runstate._runtime.loop import hand_off
from runstate._runtime.threads import HANDED_OFF, start_in_thread
from runstate.signals import Signal, call_in
from runstate.verbs.calls.hooks import Scheduler


class HandlerThread(Scheduler):
    """A running attempt. The thread does not wait for the completion, which saves two thread switches."""

    def __init__(self, received: LeasedMessage, call: Callable[[Scheduler], object]) -> None:
        """Start `call`, which runs the attempt's hooks and the handler with the given scheduler."""
        self._received = received
        self._loop = asyncio.get_running_loop()
        self._handed_off = False
        self._outcome = start_in_thread(lambda: self._run(call))

    def _run(self, call: Callable[[Scheduler], object]) -> object:
        call(self)
        return HANDED_OFF if self._handed_off else None

    def defer(self, hook: Coroutine[Any, Any, None]) -> bool:
        if self._received.work_done:
            hand_off(hook, self._loop, self._resolve)
            self._handed_off = True
        return self._handed_off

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
