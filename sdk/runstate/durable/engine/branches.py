"""Pace a routine's other branches after one of them has paused or failed.

After a wait, they make calls until they are idle or the time is up. Otherwise a slow approval in one branch would hold
up the work of all others until it arrives.

After an error, they start nothing until it has had time to end the routine. Otherwise the branch that gets the failed
one's permit would start a step, which makes the error final.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from runstate._core.runtime import clock
from runstate._core.runtime.signals import Flag, Signal, call_in
from runstate._core.runtime.threads import in_a_loop
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.routines import Routine

# A branch may take this long between two calls, and then this many turns of the event loop. Time alone would not do,
# because each nested task costs a few turns, which other jobs can make slow.
IDLE_SECONDS = 0.1
IDLE_TURNS = 32
BLOCKED_LOOP_SECONDS = 1.0  # after which a thread assumes that the handler's loop is waiting for it

Wait = Callable[[Signal, float], Awaitable[None]]


async def let_siblings_continue(routine: Routine, wait: Wait, *, blocking: bool) -> None:
    """Return once the interrupt may reach the routine's code. `wait` is that of the interrupted call."""
    execution = routine.execution
    turns = 0
    while routine.has_branches and routine.phase < Phase.CLOSED and turns < IDLE_TURNS:
        active_at = routine.active_at
        if execution.is_overdue or (blocking and in_a_loop()):
            execution.end.close()
        elif routine.busy or routine.running or clock.monotonic() < active_at + IDLE_SECONDS:
            turns = 0
            await wait(execution.end.closed, IDLE_SECONDS / 2)
        else:
            turns = turns + 1 if await _pass_turn(routine, wait, blocking=blocking) else IDLE_TURNS
            if routine.busy or routine.active_at != active_at:
                turns = 0


async def let_error_spread(routine: Routine, wait: Wait, *, blocking: bool) -> None:
    """Return once a branch may start a call. `wait` is that of the call."""
    turns = 0
    while routine.error_at is not None and routine.phase < Phase.CLOSED and not (blocking and in_a_loop()):
        if seconds_to_spread(routine):
            turns = 0
            await wait(routine.execution.end.closed, IDLE_SECONDS / 2)
        elif turns < IDLE_TURNS:
            turns = turns + 1 if await _pass_turn(routine, wait, blocking=blocking) else IDLE_TURNS
        else:
            routine.error_at = None


def seconds_to_spread(routine: Routine) -> float:
    """Return the time that the routine's last error has left to end it."""
    error_at = routine.error_at
    return 0 if error_at is None else max(error_at + IDLE_SECONDS - clock.monotonic(), 0)


async def _pass_turn(routine: Routine, wait: Wait, *, blocking: bool) -> bool:
    """Let the event loop of the other branches run once. Return False if there is none, or if it is blocked."""
    if not blocking:
        await asyncio.sleep(0)
        return True
    passed = Flag()
    if routine.task is not None and call_in(routine.task.get_loop(), passed.set):
        await wait(passed, BLOCKED_LOOP_SECONDS)
    return passed.is_set()
