"""What all operation endpoints of a node share, and how one operation becomes an outcome: once, or nobody knows."""

from __future__ import annotations

import asyncio
from time import perf_counter

import msgspec

from api.call import Call
from api.endpoint import NoAnswer
from api.gate import Gate
from api.in_flight import InFlight
from api.limits import HOLD_SECONDS, OPERATION_MS
from api.measures import Measures
from api.parking import Parking
from api.replica import OutcomeUnknown, Replica
from api.waiting import Hub
from statemachine.declare import Operation
from statemachine.entry import encode_operation
from statemachine.errors import UNAVAILABLE, Refused
from statemachine.machine import Outcome, refusal
from statemachine.types import Request


class Writes:
    def __init__(self, replica: Replica, hub: Hub, measures: Measures) -> None:
        self.replica = replica
        self.hub = hub
        self.measures = measures
        self.gate = Gate(replica)
        self.in_flight: InFlight = {}
        self.parking = Parking(replica, hub, measures)
        self.now = asyncio.get_running_loop().time

    def hold(self, call: Call) -> None:
        """Let the call wait for a leader from now on for as long as one that has just come."""
        call.deadline = self.now() + HOLD_SECONDS

    async def look_up(self, declared: Operation, call: Call, request: Request) -> Outcome | None:
        """What the operation answers without an entry, None if it must be proposed. Raises Refused or Unavailable."""
        machine = self.replica.machine
        await self.replica.read(call.deadline)
        call.read_index = machine.index
        found = machine.look_up(declared.name, request, call.space, call.actor)
        return None if found is None else Outcome(200, "", msgspec.json.encode(found), machine.index, 0)

    async def propose(
        self,
        declared: Operation,
        call: Call,
        idempotency: tuple[str, bytes] | None,
        arguments: bytes,
        *,
        safe: bool = False,
    ) -> Outcome:
        """The outcome of one operation, or UNAVAILABLE when nobody knows it and a repeat is safe.

        safe: a repeat is safe for another reason than the operation's key or nature.
        Raises Unavailable (nothing was changed) or NoAnswer (nobody knows, and a repeat is not safe).
        """
        begun = perf_counter()
        replica, machine = self.replica, self.replica.machine
        while True:
            if not replica.metrics.is_leader:
                self.measures.forwarded += 1
            expires_ms = max(replica.lease_now_ms(), machine.lease_now_ms) + OPERATION_MS
            data = encode_operation(declared.name, call.space, call.actor, expires_ms, idempotency, arguments)
            try:
                outcome = await replica.propose(data, urgent=declared.urgent, deadline=call.deadline)
            except OutcomeUnknown:
                if idempotency is None and not declared.repeatable and not safe:
                    raise NoAnswer from None
                how = "as it is" if idempotency is None and not safe else "with the same idempotency key"
                text = f"the outcome is not known yet; repeat the request {how} to settle it"
                outcome = refusal(Refused(UNAVAILABLE, text), 0, 0)
                break
            # A node that has just started, or was cut off, does not know how far lease time has come, and so gives less
            # time than it means to. It knows once it has applied the refusal, and then there may be time left.
            expired = outcome.code == UNAVAILABLE.code and machine.lease_now_ms > expires_ms
            if not expired or self.now() >= call.deadline:
                break
        self.measures.commit_seconds.observe(perf_counter() - begun)
        return outcome
