"""The write path: from a declared operation's request to its outcome.

The endpoint validates, encodes and proposes the operation once. The state machine authorizes and executes it. Besides:

- A retry waits for the original request if that is still in flight.
- A routine renewal waits for others, and shares a log entry with them.
- A PUT of an object that already exists, and a known `once` result, are served without a log entry. The exception is a
  numbered retry, which needs an entry to close its earlier attempts (`idempotency.late_copies`).
- An operation that must wait keeps its request open, either in a replicated wait queue or parked on this node.
- An unknown outcome is never reported in a way that a client could mistake for "not applied".

In a wait queue (`runstate_statemachine.leasing.wait_queue`), the operation first returns 202. The node watches the
waiter and proposes the `take` operation when it changes. On a timeout or disconnect, the node leaves the queue. A
client that set `ttlSeconds` keeps its position after a timeout and gets the 202, so that it can resume. In a batch, it
gets the 202 at once.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import cache

import msgspec

from runstate_api.core.limits import GRACE_SECONDS
from runstate_api.core.replica import DiskExhausted, Unavailable
from runstate_api.dispatch.arrival import check_arrival
from runstate_api.dispatch.proposals import WritePath
from runstate_api.dispatch.released_clients import accept_earlier
from runstate_api.dispatch.server_fields import ServerFields
from runstate_api.http.endpoint import NoResponse
from runstate_api.http.request import Call
from runstate_api.http.router import PREFIXES, fields_of
from runstate_api.longpoll.in_flight import InFlightOperation, track_presence
from runstate_api.validation.decoders import DecodedOperation, OperationDecoder
from runstate_statemachine.core.declarations import OPERATIONS, Access, Operation, Park, Wait
from runstate_statemachine.idempotency.late_copies import FENCES
from runstate_statemachine.leasing.waiter_probes import needs_confirmation
from runstate_statemachine.machine import Outcome
from runstate_statemachine.membership.feature_level import require_operation
from runstate_statemachine.primitives.pools.waiter_handlers import ConfirmWaiter
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.log_entry import FIRST_ATTEMPT, UNNUMBERED
from runstate_statemachine.schema.types import PAYLOAD_BYTES_MAX

WAITING = 202


async def wait_in_queue(
    writes: WritePath,
    wait: Wait,
    call: Call,
    decoded: DecodedOperation,
    outcome: Outcome,
    running: InFlightOperation | None,
) -> Outcome:
    """Wait until a queued caller acquires the resource, or leave the queue on a timeout or disconnect.

    `outcome` is the 202 from joining the queue. If the `take` operation has a lookup, waiting writes nothing to the
    log: the lookup either returns the result or the caller keeps waiting.
    """
    take, keyed = OPERATIONS[wait.take], decoded.idempotency is not None
    waiter, since = msgspec.json.decode(outcome.body), outcome.index
    keeps_position = _keeps_position(wait, decoded)
    until = call.wait_ends_at(decoded.wait_ms / 1000)
    call.waited = True
    with track_presence(call.connection, running) as presence, writes.registry.poll(presence, until) as poll:
        while True:
            call.timeout_response = (WAITING, waiter) if keeps_position else None
            touched = await poll.wait_touched((wait.topic(waiter),), since=since)
            if touched and not presence.connected and _unconfirmed(writes, call, waiter["waiterId"]):
                await asyncio.sleep(GRACE_SECONDS)  # a probe must not shorten the client's time to reconnect
            if not presence.connected and _has_moved(writes, call):
                raise NoResponse
            leave = not touched or not presence.connected
            if leave and keeps_position and presence.connected:
                return outcome
            writes.reset_deadline(call)
            request = wait.resume(waiter, leave)
            if take.lookup is not None:
                try:
                    found = await writes.look_up(take, call, request)
                except Unavailable:
                    if not keyed:  # the caller is already queued, and a retry would queue it twice
                        raise NoResponse from None
                    raise
                if found is not None:
                    return found
                assert not leave, take.name
                since = call.read_index
                continue
            # With the key, a rejection also fences the request's delayed copies. A client that has gone sees no
            # rejection, and may start over.
            idempotency = decoded.idempotency if presence.connected else None
            outcome = await writes.propose(take, call, idempotency, msgspec.json.encode(request), safe=keyed)
            if outcome.status != WAITING or leave:
                return outcome
            waiter, since = msgspec.json.decode(outcome.body), outcome.index


async def confirm_pool_waiter(writes: WritePath, call: Call, waiter_id: str) -> bool:
    """Confirm a probed pool waiter whose client is polling it. Return whether it needed confirmation.

    See `runstate_statemachine.leasing.waiter_probes`.
    """
    if not _unconfirmed(writes, call, waiter_id):
        return False
    writes.reset_deadline(call)
    arguments = msgspec.json.encode(ConfirmWaiter(waiter_id))
    with suppress(Unavailable):  # the waiter keeps its position, and the next poll tries again
        await writes.propose(OPERATIONS["permit-waiters.confirm"], call, None, arguments)
    return True


def _keeps_position(wait: Wait | None, decoded: DecodedOperation) -> bool:
    """Return whether the request's waiter stays in its queue after the response."""
    return wait is not None and OPERATIONS[wait.take].lookup is None and decoded.request.ttl_seconds is not None


def _has_moved(writes: WritePath, call: Call) -> bool:
    """Return whether a later attempt of the request was applied. The waiter then belongs to that attempt's node."""
    fence = writes.replica.machine.store.rows(FENCES).get((call.space, call.idempotency_key))
    return fence is not None and FIRST_ATTEMPT <= call.attempt < fence.attempt


def _unconfirmed(writes: WritePath, call: Call, waiter_id: str) -> bool:
    return needs_confirmation(writes.replica.machine.view(call.space, call.actor), waiter_id)


@cache
def decoder_for(declared: Operation) -> OperationDecoder:
    """Return the operation's decoder. It is stateless and slow to build, so all servers of a process share it."""
    return OperationDecoder(declared, fields_of(declared.path))


class OperationEndpoint:
    """The endpoint of one declared operation."""

    def __init__(self, declared: Operation, writes: WritePath, payload_bytes_max: Callable[[str], int]) -> None:
        self.declared = declared
        self.name = declared.name
        self.method = declared.method
        self.template = PREFIXES[declared.access] + declared.path
        self.access: Access | None = declared.access
        self.rate_limit_exempt = declared.urgent
        self.decoder = decoder_for(declared)
        self._writes = writes
        self._payload_bytes_max = payload_bytes_max
        self._server_fields = ServerFields(declared, writes) if declared.server_fields else None

    async def handle(self, call: Call) -> Outcome:
        writes, declared = self._writes, self.declared
        bytes_max = self._bytes_max(call)
        try:
            decoded = await self._validate(call, bytes_max)
        except ApiError:
            stored = await writes.authorizer.admit(call, declared)
            if stored is not None:
                return stored
            if self._bytes_max(call) == bytes_max:
                raise
            decoded = await self._validate(call, self._bytes_max(call))  # this node had an outdated payload limit
        if not writes.authorizer.is_known(call, declared):
            await writes.authorizer.require(call, declared)
        if declared.lookup is not None:
            decoded = accept_earlier(declared, call, decoded)
        if (declared.lookup or declared.shortcut) and not self._closes_attempts(call, decoded):
            found = await self._serve_without_log(call, decoded)
            if found is not None:
                return found
        if decoded.idempotency is not None and call.attempt == UNNUMBERED:
            await check_arrival(writes.replica, call, [call.idempotency_key])
        if decoded.idempotency is None or declared.idempotent:
            return await self._run(call, decoded, None)
        key = call.space, decoded.idempotency[0]
        while (first := writes.in_flight.get(key)) is not None:
            await first.wait_ended(call.connection)
            if call.connection is not None and call.connection.lost:
                raise NoResponse
            writes.reset_deadline(call)
        with InFlightOperation(writes.in_flight, key) as running:
            return await self._run(call, decoded, running)

    def _closes_attempts(self, call: Call, decoded: DecodedOperation) -> bool:
        """Return whether applying the request would fence earlier attempts, which may still arrive."""
        return call.attempt > FIRST_ATTEMPT and decoded.idempotency is not None

    async def _serve_without_log(self, call: Call, decoded: DecodedOperation) -> Outcome | None:
        """Return the outcome from the operation's lookup or shortcut, or None if it must be proposed."""
        writes, declared = self._writes, self.declared
        if declared.lookup is not None:
            return await writes.look_up(declared, call, decoded.request)
        if declared.shortcut is not None and not call.ordered:
            return await writes.take_shortcut(declared, call, decoded.request)
        return None

    def _bytes_max(self, call: Call) -> int:
        return self._payload_bytes_max(call.space) if self.decoder.has_payload else PAYLOAD_BYTES_MAX

    async def _validate(self, call: Call, bytes_max: int) -> DecodedOperation:
        if call.invalid is not None:
            raise call.invalid
        idempotency = call.idempotency()
        arguments, wait_ms = self.decoder.read(call.values, call.query, call.body, bytes_max)
        if self._server_fields is not None:
            arguments = await self._server_fields.check(arguments)
        decoded = DecodedOperation(idempotency, arguments, wait_ms, self.decoder)
        if wait_ms and call.connection is None and not _keeps_position(self.declared.wait, decoded):
            raise ApiError(VALIDATION_FAILED, "waitMs: must be 0 in a batch")
        return decoded

    async def _run(self, call: Call, decoded: DecodedOperation, running: InFlightOperation | None) -> Outcome:
        """Execute a validated operation. `running` is set if it has an idempotency key."""
        try:
            if not decoded.wait_ms:
                return await self._execute(call, decoded, running)
            with self._writes.registry.reserve(call.actor):
                return await self._execute(call, decoded, running)
        except DiskExhausted:
            # The operation never reached the state machine. An authorization error or a stored response takes
            # precedence over this error. So does a response that needs no entry, or a worker could not join its run.
            if self._closes_attempts(call, decoded) and (found := await self._serve_without_log(call, decoded)):
                return found
            stored = await self._writes.authorizer.admit(call, self.declared)
            if stored is None:
                raise
            return stored

    async def _execute(self, call: Call, decoded: DecodedOperation, running: InFlightOperation | None) -> Outcome:
        writes, declared = self._writes, self.declared
        if self._server_fields is not None:
            return await self._server_fields.run(call, decoded)
        if declared.park is not None:
            return await self._wait_parked(declared.park, call, decoded, running)
        if declared.confirms_waiter and decoded.request.waiter_id is not None:
            await confirm_pool_waiter(writes, call, decoded.request.waiter_id)
        if declared.renews is not None and not call.hurried:
            await writes.wait_to_renew(declared, call, decoded.request)
        outcome = await writes.propose(declared, call, decoded.idempotency, decoded.arguments)
        if outcome.status == WAITING and declared.wait is not None and call.connection is not None:
            return await wait_in_queue(writes, declared.wait, call, decoded, outcome, running)
        return outcome

    async def _wait_parked(
        self, park: Park, call: Call, decoded: DecodedOperation, running: InFlightOperation | None
    ) -> Outcome:
        """Run a parked operation. It is authorized on this node, because it reaches the log only when there is work."""
        writes, declared = self._writes, self.declared
        request = decoded.request

        async def confirm() -> Outcome | None:
            stored = await writes.authorizer.admit(call, declared)
            require_operation(declared.name, writes.replica.machine.store)
            return stored

        async def propose(share: int) -> Outcome:
            if call.waited:
                writes.reset_deadline(call)
            arguments = decoded.arguments
            if park.size_field:  # the idempotency fingerprint remains that of the client's request
                arguments = msgspec.json.encode(msgspec.structs.replace(request, **{park.size_field: share}))
            return await writes.propose(declared, call, decoded.idempotency, arguments)

        outcome = await writes.parked.serve(declared, call, request, decoded.wait_ms, running, confirm, propose)
        gone = call.connection is not None and call.connection.lost
        if gone and outcome.body and not outcome.code and decoded.idempotency is None:
            undo = map(msgspec.json.encode, park.undo(msgspec.json.decode(outcome.body, type=declared.response)))
            writes.reset_deadline(call)
            await asyncio.gather(*[writes.propose(OPERATIONS[park.rollback], call, None, one) for one in undo])
            raise NoResponse
        return outcome
