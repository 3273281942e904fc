"""Periodically record in the log which API keys this node has seen, so that operators can find unused keys.

A failed report is not retried. A key that is still in use appears in a later one.
"""

import asyncio
from typing import NoReturn

from runstate_api.auth.rate_limits import RateLimiter
from runstate_api.core.limits import LEADER_WAIT_SECONDS
from runstate_api.core.replica import OutcomeUnknown, Replica, Unavailable
from runstate_statemachine.schema.log_entry import SYSTEM
from runstate_statemachine.tenancy.api_keys import USES_MAX, uses_operation
from runstate_statemachine.tenancy.key_last_used import is_noted

REPORT_INTERVAL_SECONDS = 60.0


async def report_used_keys(rate_limiter: RateLimiter, replica: Replica) -> None:
    """Report the used keys whose last use has not been recorded within the hour."""
    now, view = asyncio.get_running_loop().time(), replica.machine.view("", SYSTEM)
    used = [key_id for key_id in rate_limiter.take_used(now) if not is_noted(view, key_id)]
    for first in range(0, len(used), USES_MAX):
        operation = uses_operation(used[first : first + USES_MAX])
        try:
            await replica.propose(operation, urgent=False, deadline=now + LEADER_WAIT_SECONDS)
        except OutcomeUnknown, Unavailable:
            return


async def report_used_keys_forever(rate_limiter: RateLimiter, replica: Replica) -> NoReturn:
    """Report used keys every REPORT_INTERVAL_SECONDS until cancelled."""
    while True:
        await asyncio.sleep(REPORT_INTERVAL_SECONDS)
        await report_used_keys(rate_limiter, replica)
