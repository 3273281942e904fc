"""Tells the cluster now and then which API keys were used at this node, so that unused ones can be found.

Nothing is lost with what it never gets to tell: a key that is in use is used again.
"""

from __future__ import annotations

import asyncio
from typing import NoReturn

from api.callers import Callers
from api.limits import HOLD_SECONDS
from api.replica import OutcomeUnknown, Replica, Unavailable
from statemachine.entry import SYSTEM
from statemachine.key_uses import is_noted
from statemachine.keys import USES_MAX, uses_operation

PAUSE_SECONDS = 60.0


async def tell_uses(callers: Callers, replica: Replica) -> None:
    """Once: those whose last use is not known to the hour."""
    now, view = asyncio.get_running_loop().time(), replica.machine.view("", SYSTEM)
    used = [key_id for key_id in callers.take_used(now) if not is_noted(view, key_id)]
    for first in range(0, len(used), USES_MAX):
        operation = uses_operation(used[first : first + USES_MAX])
        try:
            await replica.propose(operation, urgent=False, deadline=now + HOLD_SECONDS)
        except (OutcomeUnknown, Unavailable):
            return


async def keep_telling_uses(callers: Callers, replica: Replica) -> NoReturn:
    """Ends by being cancelled."""
    while True:
        await asyncio.sleep(PAUSE_SECONDS)
        await tell_uses(callers, replica)
