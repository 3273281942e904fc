"""Recognize a delayed copy of a rejected request that has no attempt number.

The state machine accepts such a request as a deliberate retry if this node had applied the rejection when the request
arrived (`idempotency.late_copies`). Two kinds of copies pass that test although they were sent earlier, and this module
resets their arrival index:

- The copy was delayed on its way. Its client has closed the connection, and the close arrives right behind it.
- The copy waited in the socket while this process was paused, and the node caught up before it read the request.
"""

import asyncio
from collections.abc import Iterable

from runstate_api.core.replica import Replica
from runstate_api.http.request import Call
from runstate_statemachine.idempotency.late_copies import FENCES
from runstate_statemachine.idempotency.state import RETENTION_MS

UNREAD_MS = 20  # a shorter wait in the socket is within the error of the clocks


async def check_arrival(replica: Replica, call: Call, keys: Iterable[str | None]) -> None:
    """Reset the call's arrival index if it predates a rejection of one of these keys. Raises Unavailable."""
    rows, connection = replica.machine.store.rows(FENCES), call.connection
    fences = [fence for key in keys if (fence := rows.get((call.space, key))) is not None]
    if not fences or connection is None:
        return
    await replica.read(call.deadline)  # gives the close time to arrive, and updates this node's lease time
    age_ms = connection.ms_since_last_data()
    was_unread = age_ms - 1000 * (asyncio.get_running_loop().time() - call.started) > UNREAD_MS
    rejected_ms = max(fence.expires_at_ms for fence in fences) - RETENTION_MS
    if connection.lost or (was_unread and replica.lease_now_ms() - age_ms < rejected_ms):
        call.arrival_index = 0
