"""Begin and end one call through stacked decorators with one request each.

Every decorator still runs its own hooks around the next one. Only the waits for the private loop change: a decorator
begins the inner ones together with itself, and the hooks that end the call are queued until the outermost has returned.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from runstate._core.runtime.loop import private_loop
from runstate._core.session.background_retry import create_or_undo, end_in_time
from runstate._core.session.lease import Lease
from runstate._core.session.session import Space
from runstate._core.transport.http import SHED_CODE
from runstate._core.transport.retrying import Reply
from runstate._core.work.call_tracking import CallTracker
from runstate._core.work.endings import Ending, end_together
from runstate.durable.state.routines import ROUTINE
from runstate.errors import LeaseLostError, RunstateError, UnavailableError
from runstate.limits.calls.hooks import CallHooks, Scheduler, StackableHooks, StoredResult
from runstate.runs.run import Run

Args = tuple[Any, ...]
Kwargs = dict[str, Any]

LAYERS_MAX = 16  # the server's limit on the stages of a request
LINGER_SECONDS = 0.05  # how long a queued hook waits for outer decorators, which may run slow user code
SKIPPED_MAX = 32  # calls that begin alone after a refusal; the number doubles up to this

logger = logging.getLogger("runstate")


@dataclass
class Layer:
    """One decorator of one function.

    Attributes:
        make: Creates the hooks from a call's run and arguments, in the caller's thread. May raise ConfigError.
        has_callbacks: Whether `make` calls user code. That must not run before the outer decorators have begun.
        only_before: Whether the hooks act only before the call, so that its result is returned as it is.
        stores_result: Whether `end` can fail to record the result. An outer decorator of this kind must see that.
    """

    make: Callable[[Run, Args, Kwargs], StackableHooks]
    has_callbacks: bool
    only_before: bool = False
    stores_result: bool = False
    _skips: int = 0
    _skips_left: int = 0

    def skips_merging(self) -> bool:
        """Return whether to begin this call alone, because the resource was short recently. Private loop only."""
        if not self._skips_left:
            return False
        self._skips_left -= 1
        return True

    def note_merged(self, *, granted: bool) -> None:
        """Record the outcome of a merged request that started with this layer. A refusal wasted a commit."""
        self._skips = self._skips_left = 0 if granted else min(2 * self._skips or 1, SKIPPED_MAX)


class Stack(Scheduler):
    """One call through several layers, which it enters outermost first. `finish` must follow if `must_finish`."""

    def __init__(self, run: Run, layers: Sequence[Layer], args: Args, kwargs: Kwargs) -> None:
        self.run = run
        self._layers = layers
        self._args = args
        self._kwargs = kwargs
        self._position = -1  # of the innermost layer that the call has entered
        self._refused = -1  # the position at which a merged request stopped
        self._granted: Sequence[StackableHooks] = ()  # inner hooks from `begin`, until the caller accepts them
        self._begun: deque[StackableHooks] = deque()  # the accepted hooks of the next layers
        self._has_begun = False
        self._queued: deque[Ending] = deque()
        self._deferred = self._lingering = False
        self._timer: asyncio.TimerHandle | None = None
        self._sending: asyncio.Task[None] | None = None

    # ------------------------------------------------------------------ beginning

    def enter(self) -> StackableHooks:
        """Return the hooks of the next layer, which may have begun already."""
        self._position += 1
        if self._begun:
            return self._begun.popleft()
        return self._layers[self._position].make(self.run, self._args, self._kwargs)

    def begin(self, hooks: CallHooks) -> Coroutine[Any, Any, StoredResult | None]:
        assert isinstance(hooks, StackableHooks)
        group = [hooks]
        for layer in () if self._position == self._refused else self._layers[self._position + 1 :]:
            if layer.has_callbacks or (layer.stores_result and ROUTINE.get() is not None):  # its history counts calls
                break
            try:
                inner = layer.make(self.run, self._args, self._kwargs)
            except Exception:  # raised again if the call gets that far
                break
            inner.tracker = CallTracker(within=group[-1].tracker)
            group.append(inner)
        return self._begin(group)

    async def _begin(self, group: list[StackableHooks]) -> StoredResult | None:
        first, layer = group[0], self._layers[self._position]
        run, space = await self.run.join(), self.run.space.pin()
        self._has_begun = True
        stages = []
        if len(group) > 1 and not layer.skips_merging():
            for hooks in group:
                if (stage := await hooks.stage(space, run.id)) is None:
                    break
                stages.append(stage)
        if len(stages) < 2:
            return await first.begin()
        body = {"scopeId": run.id, "holder": space.session.holder, "holderSession": space.session.id, "steps": stages}
        reversible = not any("quota" in stage for stage in stages)  # consumed units cannot be returned
        until = asyncio.get_running_loop().time() + min(hooks.timeout_ms for hooks in group) / 1000
        try:
            reply = await create_or_undo(
                space, "/calls/begin", body, partial(_undo, space, group), reversible=reversible, busy_until=until
            )
        except RunstateError as error:
            if isinstance(error, UnavailableError) or error.code == SHED_CODE:
                raise  # the separate stages would only wait again
            logger.debug("failed to begin a call with one request, sending its stages separately: %s", error)
            layer.note_merged(granted=False)
            return await first.begin()
        if "once" in reply.body:
            return await first.resume(reply.body["once"])
        count = await self._start(space, group, reply)
        layer.note_merged(granted=count > 0)
        if not count:
            return await first.begin()
        self._granted = group[1:count]
        self._refused = self._position + count if count < len(stages) else -1
        return None

    async def _start(self, space: Space, group: list[StackableHooks], reply: Reply) -> int:
        """Start the hooks whose stages were granted, and return how many may be used. Abandon the others."""
        leases = _adopt(space, group, reply)
        granted, count = group[: len(leases)], 0
        try:
            try:
                context = await self.run.context()
                for hooks, lease in zip(granted, leases, strict=True):
                    if lease is not None:
                        await space.leases.begin_after_wait(lease)
                    await hooks.start(context)
                    context, hooks.begun, count = hooks.context, True, count + 1
            except RunstateError as error:
                logger.debug("failed to use a stage of a merged request, sending it separately: %s", error)
                granted, unusable = granted[:count], granted[count:]
                refund = private_loop().spawn(end_together(_abandoning(unusable)))
                if isinstance(error, LeaseLostError):  # it expired in transit
                    await asyncio.wait([refund])  # or a cap would count both the old reservation and the new one
        except BaseException:
            private_loop().spawn(end_together(_abandoning(granted)))
            raise
        return count

    def accept(self) -> None:
        self._begun.extend(self._granted)
        self._granted = ()

    def abandon(self, hooks: CallHooks) -> None:
        private_loop().spawn(end_together(_abandoning([hooks, *self._granted])))

    # ------------------------------------------------------------------ ending

    def defer(self, hook: Ending) -> bool:
        if not self._has_begun:
            return False
        self._queue_unentered()
        self._queued.append(hook)
        self._deferred = True
        if not self._lingering:
            self._lingering = True
            private_loop().post(self._linger)
        return True

    @property
    def must_finish(self) -> bool:
        return self._deferred or bool(self._begun)

    def finish(self) -> Ending:
        """Return the coroutine that runs the queued hooks and waits for all of them. Its error ends the call."""
        self._queue_unentered()
        has_result = any(layer.stores_result for layer in self._layers)
        return self._finish() if has_result else end_in_time(self._finish)

    def _queue_unentered(self) -> None:
        """Abandon the layers that began but that the call never reached, as after Ctrl-C between two layers."""
        while self._begun:
            self._queued.extend(_abandoning([self._begun.pop()]))

    def _linger(self) -> None:
        self._timer = private_loop().loop.call_later(LINGER_SECONDS, self._send_early)

    def _send_early(self) -> None:
        self._lingering = False
        self._sending = asyncio.ensure_future(self._send(self._sending))
        private_loop().track(self._sending)

    async def _finish(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        await self._send(self._sending)

    async def _send(self, earlier: asyncio.Task[None] | None) -> None:
        try:
            if earlier is not None:
                await earlier
        finally:
            if queued := [self._queued.popleft() for _ in range(len(self._queued))]:
                await end_together(queued)


def _adopt(space: Space, group: Sequence[StackableHooks], reply: Reply) -> list[Lease | None]:
    """Give the leading hooks their granted stages, and return one lease or None for each of them."""
    return [hooks.adopt(space, stage, reply.sent_at) for hooks, stage in zip(group, reply.body["steps"], strict=False)]


def _abandoning(begun: Sequence[CallHooks]) -> list[Ending]:
    """Return the coroutines that undo the hooks of a call that never started, innermost first."""
    return [hooks.abandon(asyncio.CancelledError()) for hooks in reversed(begun)]


async def _undo(space: Space, group: Sequence[StackableHooks], missed: Reply) -> None:
    await end_together(_abandoning(group[: len(_adopt(space, group, missed))]))
