"""Standing in a line: the request of an operation that answered 202 is kept open until its turn comes.

The place is in the replicated state (`statemachine.lines`). The node waits for the moment and proposes what takes the
turn; when the time is up or the client has gone, it gives the place up. Who asked for more time than a request may last
(`statemachine.patience`) keeps it, and is told to come again.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import msgspec

from api.call import Call
from api.endpoint import NoAnswer
from api.in_flight import Running, attended
from api.limits import GRACE_SECONDS
from api.replica import Unavailable
from api.requests import Asked
from api.writes import Writes
from statemachine.declare import OPERATIONS, Wait
from statemachine.line_probes import needs_confirmation
from statemachine.machine import Outcome
from statemachine.permit_waiters import ConfirmWaiter

WAITING = 202


async def stand_in_line(
    writes: Writes, wait: Wait, call: Call, asked: Asked, outcome: Outcome, running: Running | None
) -> Outcome:
    """Wait for the turn of a caller that stands in a line now; when it comes no more, give the place up.

    outcome: the 202. Where the operation that asks again has a look-up, nothing is written: it answers, or the caller
    still waits.
    """
    take, keyed = OPERATIONS[wait.take], asked.idempotency is not None
    place, since = msgspec.json.decode(outcome.body), outcome.index
    stays = take.lookup is None and "ttlSeconds" in msgspec.json.decode(asked.arguments)
    until = call.started + asked.wait_ms / 1000
    call.waited = True
    with attended(call.connection, running) as presence, writes.hub.poll(presence, until) as poll:
        while True:
            touched = await poll.touched((wait.topic(place),), since=since)
            if touched and not presence.here and _unconfirmed(writes, call, place["waiterId"]):
                await asyncio.sleep(GRACE_SECONDS)  # a probe must not shorten the client's time to reconnect
            leave = not touched or not presence.here
            if leave and stays and presence.here:
                return outcome
            writes.hold(call)
            request = wait.resume(place, leave)
            if take.lookup is not None:
                try:
                    found = await writes.look_up(take, call, request)
                except Unavailable:
                    if not keyed:  # it stands in line already, and a repeat would do so twice
                        raise NoAnswer from None
                    raise
                if found is not None:
                    return found
                assert not leave, take.name
                since = call.read_index
                continue
            outcome = await writes.propose(take, call, None, msgspec.json.encode(request), safe=keyed)
            if outcome.status != WAITING or leave:
                return outcome
            place, since = msgspec.json.decode(outcome.body), outcome.index


async def confirm_pool_waiter(writes: Writes, call: Call, waiter_id: str) -> bool:
    """Answer a probe (`statemachine.line_probes`) for a client that polls its waiter. Return whether there was one."""
    if not _unconfirmed(writes, call, waiter_id):
        return False
    writes.hold(call)
    arguments = msgspec.json.encode(ConfirmWaiter(waiter_id))
    with suppress(Unavailable):  # the waiter keeps its position, and the next poll tries again
        await writes.propose(OPERATIONS["permit-waiters.confirm"], call, None, arguments)
    return True


def _unconfirmed(writes: Writes, call: Call, waiter_id: str) -> bool:
    return needs_confirmation(writes.replica.machine.view(call.space, call.actor), waiter_id)
