"""The way of a write: a declared operation from its arguments to its outcome.

It is checked, encoded and proposed once; where it is applied decides who may and what happens. Around that: a repeat
waits for the first, a PUT of what exists answers without an entry, an operation that has to wait keeps its request open
(in a line, `standing`, or at this node alone, `parking`), and an outcome that nobody knows never becomes an answer that
a caller could take for "not applied".
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import msgspec

from api.call import Call
from api.endpoint import NoAnswer
from api.fronting import Fronting
from api.in_flight import Running
from api.replica import Exhausted
from api.requests import Asked, OperationDoor
from api.router import PREFIXES, fields_of
from api.standing import WAITING, confirm_pool_waiter, stand_in_line
from api.writes import Writes
from statemachine.declare import OPERATIONS, Access, Operation, Park
from statemachine.errors import VALIDATION_FAILED, Refused
from statemachine.machine import Outcome
from statemachine.types import PAYLOAD_BYTES_MAX


@cache
def door(declared: Operation) -> OperationDoor:
    """One serves all servers of a process, since it keeps nothing of a call; and making all of them takes a while."""
    return OperationDoor(declared, fields_of(declared.path))


class OperationEndpoint:
    """One declared operation behind its path."""

    def __init__(self, declared: Operation, writes: Writes, payload_bytes_max: Callable[[str], int]) -> None:
        self.declared = declared
        self.name = declared.name
        self.method = declared.method
        self.template = PREFIXES[declared.access] + declared.path
        self.access: Access | None = declared.access
        self.rate_limit_exempt = declared.urgent
        self.door = door(declared)
        self._writes = writes
        self._payload_bytes_max = payload_bytes_max
        self._fronting = Fronting(declared, writes.replica) if declared.front_fields else None
        self._decode: Callable[[bytes], Any] = msgspec.json.Decoder(declared.request).decode

    async def answer(self, call: Call) -> Outcome:
        writes, declared = self._writes, self.declared
        bytes_max = self._bytes_max(call)
        try:
            asked = self._read(call, bytes_max) if self._fronting is None else await self._checked(call)
        except Refused:
            kept = await writes.gate.admit(call, declared)
            if kept is not None:
                return kept
            if self._bytes_max(call) == bytes_max:
                raise
            asked = await self._checked(call)  # this node had an outdated payload limit
        if not writes.gate.is_known(call, declared):
            await writes.gate.require(call, declared)
        if declared.lookup is not None:
            found = await writes.look_up(declared, call, self._decode(asked.arguments))
            if found is not None:
                return found
        if asked.idempotency is None or declared.repeatable:
            return await self._run(call, asked, None)
        key = call.space, asked.idempotency[0]
        while (first := writes.in_flight.get(key)) is not None:
            await first.wait_ended(call.connection)
            if call.connection is not None and call.connection.lost:
                raise NoAnswer
            writes.hold(call)
        with Running(writes.in_flight, key) as running:
            return await self._run(call, asked, running)

    async def _checked(self, call: Call) -> Asked:
        asked = self._read(call, self._bytes_max(call))
        if self._fronting is not None:
            await self._fronting.check(asked.arguments)
        return asked

    def _bytes_max(self, call: Call) -> int:
        return self._payload_bytes_max(call.space) if self.door.has_payload else PAYLOAD_BYTES_MAX

    def _read(self, call: Call, bytes_max: int) -> Asked:
        if call.invalid is not None:
            raise call.invalid
        idempotency = call.idempotency()
        arguments, wait_ms = self.door.read(call.values, call.query, call.body, bytes_max)
        if wait_ms and call.connection is None:
            raise Refused(VALIDATION_FAILED, "waitMs: must be 0 in a batch, which waits for nothing")
        return Asked(idempotency, arguments, wait_ms)

    async def _run(self, call: Call, asked: Asked, running: Running | None) -> Outcome:
        """running: of an operation with an idempotency key."""
        try:
            if not asked.wait_ms:
                return await self._decided(call, asked, running)
            with self._writes.hub.room(call.actor):
                return await self._decided(call, asked, running)
        except Exhausted:
            # It never came to where it is judged; who may not ask, and who was answered before, learns that first.
            kept = await self._writes.gate.admit(call, self.declared)
            if kept is None:
                raise
            return kept

    async def _decided(self, call: Call, asked: Asked, running: Running | None) -> Outcome:
        writes, declared = self._writes, self.declared
        if self._fronting is not None:
            return await self._fronting.run(call, asked.idempotency, asked.arguments, writes.propose)
        if declared.park is not None:
            return await self._wait_parked(declared.park, call, asked, running)
        if self.name == "permits.acquire" and (waiter_id := self._decode(asked.arguments).waiter_id) is not None:
            await confirm_pool_waiter(writes, call, waiter_id)
        outcome = await writes.propose(declared, call, asked.idempotency, asked.arguments)
        if outcome.status == WAITING and declared.wait is not None:
            return await stand_in_line(writes, declared.wait, call, asked, outcome, running)
        return outcome

    async def _wait_parked(self, park: Park, call: Call, asked: Asked, running: Running | None) -> Outcome:
        """Nothing of it is in the log before there is something to hand out, so it is judged here until then."""
        writes, declared = self._writes, self.declared

        async def confirm() -> Outcome | None:
            return await writes.gate.admit(call, declared)

        async def propose() -> Outcome:
            if call.waited:
                writes.hold(call)
            return await writes.propose(declared, call, asked.idempotency, asked.arguments)

        request = self._decode(asked.arguments)
        outcome = await writes.parking.serve(declared, call, request, asked.wait_ms, running, confirm, propose)
        gone = call.connection is not None and call.connection.lost
        if gone and outcome.body and not outcome.code and asked.idempotency is None:
            undo = msgspec.json.encode(park.undo(msgspec.json.decode(outcome.body, type=declared.answer)))
            writes.hold(call)
            await writes.propose(OPERATIONS[park.take_back], call, None, undo)
            raise NoAnswer
        return outcome
