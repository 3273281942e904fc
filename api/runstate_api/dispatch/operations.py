"""The way of a write: a declared operation from its arguments to its outcome.

It is checked, encoded and proposed once; where it is applied decides who may and what happens. Around that: a repeat
waits for the first, a PUT of what exists answers without an entry, an operation that has to wait keeps its request open
(in a line, `standing`, or at this node alone, `parking`), and an outcome that nobody knows never becomes an answer that
a caller could take for "not applied".

Standing in a line: the request of an operation that answered 202 is kept open until its turn comes.

The place is in the replicated state (`runstate_statemachine.leasing.wait_queue`). The node waits for the moment and proposes what takes the
turn; when the time is up or the client has gone, it gives the place up. Who asked for more time than a request may last
(`runstate_statemachine.leasing.wait_timeout`) keeps it, and is told to come again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any

import msgspec

from runstate_api.core.limits import GRACE_SECONDS
from runstate_api.core.replica import DiskExhausted, Unavailable
from runstate_api.dispatch.proposals import WritePath
from runstate_api.dispatch.server_fields import ServerFields
from runstate_api.http.endpoint import NoResponse
from runstate_api.http.request import Call
from runstate_api.http.router import PREFIXES, fields_of
from runstate_api.longpoll.in_flight import InFlightOperation, track_presence
from runstate_api.validation.decoders import DecodedOperation, OperationDecoder
from runstate_statemachine.core.declarations import OPERATIONS, Access, Operation, Park, Wait
from runstate_statemachine.leasing.waiter_probes import needs_confirmation
from runstate_statemachine.machine import Outcome
from runstate_statemachine.primitives.pools.waiter_handlers import ConfirmWaiter
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import PAYLOAD_BYTES_MAX

WAITING = 202


async def wait_in_queue(
    writes: WritePath,
    wait: Wait,
    call: Call,
    asked: DecodedOperation,
    outcome: Outcome,
    running: InFlightOperation | None,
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
    with track_presence(call.connection, running) as presence, writes.registry.poll(presence, until) as poll:
        while True:
            touched = await poll.wait_touched((wait.topic(place),), since=since)
            if touched and not presence.connected and _unconfirmed(writes, call, place["waiterId"]):
                await asyncio.sleep(GRACE_SECONDS)  # a probe must not shorten the client's time to reconnect
            leave = not touched or not presence.connected
            if leave and stays and presence.connected:
                return outcome
            writes.reset_deadline(call)
            request = wait.resume(place, leave)
            if take.lookup is not None:
                try:
                    found = await writes.look_up(take, call, request)
                except Unavailable:
                    if not keyed:  # it stands in line already, and a repeat would do so twice
                        raise NoResponse from None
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


async def confirm_pool_waiter(writes: WritePath, call: Call, waiter_id: str) -> bool:
    """Answer a probe (`runstate_statemachine.leasing.waiter_probes`) for a client that polls its waiter. Return whether there was one."""
    if not _unconfirmed(writes, call, waiter_id):
        return False
    writes.reset_deadline(call)
    arguments = msgspec.json.encode(ConfirmWaiter(waiter_id))
    with suppress(Unavailable):  # the waiter keeps its position, and the next poll tries again
        await writes.propose(OPERATIONS["permit-waiters.confirm"], call, None, arguments)
    return True


def _unconfirmed(writes: WritePath, call: Call, waiter_id: str) -> bool:
    return needs_confirmation(writes.replica.machine.view(call.space, call.actor), waiter_id)


@cache
def decoder_for(declared: Operation) -> OperationDecoder:
    """One serves all servers of a process, since it keeps nothing of a call; and making all of them takes a while."""
    return OperationDecoder(declared, fields_of(declared.path))


class OperationEndpoint:
    """One declared operation behind its path."""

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
        self._server_fields = ServerFields(declared, writes.replica) if declared.server_fields else None
        self._decode: Callable[[bytes], Any] = msgspec.json.Decoder(declared.request).decode

    async def handle(self, call: Call) -> Outcome:
        writes, declared = self._writes, self.declared
        bytes_max = self._bytes_max(call)
        try:
            asked = self._read(call, bytes_max) if self._server_fields is None else await self._validate(call)
        except ApiError:
            kept = await writes.authorizer.admit(call, declared)
            if kept is not None:
                return kept
            if self._bytes_max(call) == bytes_max:
                raise
            asked = await self._validate(call)  # this node had an outdated payload limit
        if not writes.authorizer.is_known(call, declared):
            await writes.authorizer.require(call, declared)
        if declared.lookup is not None:
            found = await writes.look_up(declared, call, self._decode(asked.arguments))
            if found is not None:
                return found
        if asked.idempotency is None or declared.idempotent:
            return await self._run(call, asked, None)
        key = call.space, asked.idempotency[0]
        while (first := writes.in_flight.get(key)) is not None:
            await first.wait_ended(call.connection)
            if call.connection is not None and call.connection.lost:
                raise NoResponse
            writes.reset_deadline(call)
        with InFlightOperation(writes.in_flight, key) as running:
            return await self._run(call, asked, running)

    async def _validate(self, call: Call) -> DecodedOperation:
        asked = self._read(call, self._bytes_max(call))
        if self._server_fields is not None:
            await self._server_fields.check(asked.arguments)
        return asked

    def _bytes_max(self, call: Call) -> int:
        return self._payload_bytes_max(call.space) if self.decoder.has_payload else PAYLOAD_BYTES_MAX

    def _read(self, call: Call, bytes_max: int) -> DecodedOperation:
        if call.invalid is not None:
            raise call.invalid
        idempotency = call.idempotency()
        arguments, wait_ms = self.decoder.read(call.values, call.query, call.body, bytes_max)
        if wait_ms and call.connection is None:
            raise ApiError(VALIDATION_FAILED, "waitMs: must be 0 in a batch, which waits for nothing")
        return DecodedOperation(idempotency, arguments, wait_ms)

    async def _run(self, call: Call, asked: DecodedOperation, running: InFlightOperation | None) -> Outcome:
        """running: of an operation with an idempotency key."""
        try:
            if not asked.wait_ms:
                return await self._execute(call, asked, running)
            with self._writes.registry.reserve(call.actor):
                return await self._execute(call, asked, running)
        except DiskExhausted:
            # It never came to where it is judged; who may not ask, and who was answered before, learns that first.
            kept = await self._writes.authorizer.admit(call, self.declared)
            if kept is None:
                raise
            return kept

    async def _execute(self, call: Call, asked: DecodedOperation, running: InFlightOperation | None) -> Outcome:
        writes, declared = self._writes, self.declared
        if self._server_fields is not None:
            return await self._server_fields.run(call, asked.idempotency, asked.arguments, writes.propose)
        if declared.park is not None:
            return await self._wait_parked(declared.park, call, asked, running)
        if self.name == "permits.acquire" and (waiter_id := self._decode(asked.arguments).waiter_id) is not None:
            await confirm_pool_waiter(writes, call, waiter_id)
        outcome = await writes.propose(declared, call, asked.idempotency, asked.arguments)
        if outcome.status == WAITING and declared.wait is not None:
            return await wait_in_queue(writes, declared.wait, call, asked, outcome, running)
        return outcome

    async def _wait_parked(
        self, park: Park, call: Call, asked: DecodedOperation, running: InFlightOperation | None
    ) -> Outcome:
        """Nothing of it is in the log before there is something to hand out, so it is judged here until then."""
        writes, declared = self._writes, self.declared

        async def confirm() -> Outcome | None:
            return await writes.authorizer.admit(call, declared)

        async def propose() -> Outcome:
            if call.waited:
                writes.reset_deadline(call)
            return await writes.propose(declared, call, asked.idempotency, asked.arguments)

        request = self._decode(asked.arguments)
        outcome = await writes.parked.serve(declared, call, request, asked.wait_ms, running, confirm, propose)
        gone = call.connection is not None and call.connection.lost
        if gone and outcome.body and not outcome.code and asked.idempotency is None:
            undo = msgspec.json.encode(park.undo(msgspec.json.decode(outcome.body, type=declared.response)))
            writes.reset_deadline(call)
            await writes.propose(OPERATIONS[park.rollback], call, None, undo)
            raise NoResponse
        return outcome
