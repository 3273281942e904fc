"""Propose an operation at most once, and report an unknown outcome safely."""

import asyncio
from time import perf_counter

import msgspec

from runstate_api.auth.authorization import Authorizer
from runstate_api.core.counters import HttpCounters
from runstate_api.core.limits import LEADER_WAIT_SECONDS, OPERATION_MS
from runstate_api.core.replica import OutcomeUnknown, Replica
from runstate_api.core.shared_rounds import SharedRounds
from runstate_api.dispatch.admission_control import AdmissionControl
from runstate_api.http.endpoint import NoResponse
from runstate_api.http.request import Call
from runstate_api.longpoll.in_flight import InFlight
from runstate_api.longpoll.parking import ParkedRequests
from runstate_api.longpoll.watchers import WatchRegistry
from runstate_statemachine.core.cluster_record import entry_number
from runstate_statemachine.core.declarations import Operation
from runstate_statemachine.machine import Outcome, error_outcome
from runstate_statemachine.membership.feature_level import require_operation
from runstate_statemachine.schema.errors import UNAVAILABLE, ApiError
from runstate_statemachine.schema.log_entry import FIRST_ATTEMPT, UNNUMBERED, encode_operation
from runstate_statemachine.schema.types import Request, Response

ROUTINE_USED_SHARE = 0.2  # of a lease; the SDKs renew after at least 0.23
ROUTINE_LEFT_MS = 3_000


class WritePath:
    """The state and steps that all operation endpoints of a node share."""

    def __init__(
        self, replica: Replica, registry: WatchRegistry, admission: AdmissionControl, counters: HttpCounters
    ) -> None:
        self.replica = replica
        self.registry = registry
        self.counters = counters
        self.authorizer = Authorizer(replica)
        self.in_flight: InFlight = {}
        self._admission = admission
        self.rounds = SharedRounds()
        self.parked = ParkedRequests(replica, registry, self.rounds, counters)
        self.now = asyncio.get_running_loop().time

    def reset_deadline(self, call: Call) -> None:
        """Give the call a full LEADER_WAIT_SECONDS from now to wait for a leader."""
        call.deadline = self.now() + LEADER_WAIT_SECONDS

    async def look_up(self, declared: Operation, call: Call, request: Request) -> Outcome | None:
        """Return the outcome if the operation needs no log entry, or else None. Raises ApiError or Unavailable."""
        machine = self.replica.machine
        await self.replica.read(call.deadline)
        call.read_index = machine.index
        found = machine.look_up(declared.name, request, call.space, call.actor)
        return None if found is None else Outcome(200, "", msgspec.json.encode(found), machine.index, 0)

    async def take_shortcut(self, declared: Operation, call: Call, request: Request) -> Outcome | None:
        """Return the outcome if the operation's `shortcut` has one, or else None. Raises ApiError or Unavailable."""
        if self._shortcut(declared, call, request) is None:
            return None
        stored = await self.authorizer.admit(call, declared)
        if stored is not None:
            return stored
        found = self._shortcut(declared, call, request)  # again, because only this state is known to be current
        return None if found is None else Outcome(200, "", msgspec.json.encode(found), call.read_index, 0)

    def _shortcut(self, declared: Operation, call: Call, request: Request) -> Response | None:
        assert declared.shortcut is not None
        view = self.replica.machine.view(call.space, call.actor)
        view.wall_now_ms = view.read_now_ms  # an entry would advance the clock, and the last one may be old
        try:
            found = declared.shortcut(view, request)
            if found is not None:
                require_operation(declared.name, view.store, request)
        except ApiError:
            return None  # the apply loop reports it, in the guaranteed order of checks
        return found

    async def wait_to_renew(self, declared: Operation, call: Call, request: Request) -> None:
        """Hold a routine renewal until the next shared round.

        A renewal is not routine if its lease is about to expire, or was granted or renewed only just now, in which case
        a caller is probably waiting for it. Waiting is safe, because the holder counts its lease from sending.
        """
        assert declared.renews is not None
        try:
            lease = declared.renews(self.replica.machine.view(call.space, call.actor), request)
        except ApiError:
            lease = None  # the apply loop reports it
        routine = lease is not None and (
            ROUTINE_LEFT_MS
            <= lease.deadline_ms - self.replica.lease_now_ms()
            <= 1000 * lease.seconds * (1 - ROUTINE_USED_SHARE)
        )
        await self.rounds.wait(hurry=not routine)

    async def propose(
        self,
        declared: Operation,
        call: Call,
        idempotency: tuple[str, bytes] | None,
        arguments: bytes,
        *,
        safe: bool = False,
    ) -> Outcome:
        """Propose an operation and return its outcome, or UNAVAILABLE if the outcome is unknown and a retry is safe.

        A retry is safe if the operation is idempotent, has an idempotency key, or the caller passes `safe`.

        Raises:
            Unavailable: Nothing was changed.
            NoResponse: The outcome is unknown, and a retry is not safe.
        """
        begun = perf_counter()
        replica, machine = self.replica, self.replica.machine
        attempt = FIRST_ATTEMPT if idempotency is None else call.attempt
        seen_entry = entry_number(machine.store, call.arrival_index) if attempt == UNNUMBERED else 0
        while True:
            if not replica.metrics.is_leader:
                self.counters.forwarded += 1
            expires_ms = max(replica.lease_now_ms(), machine.lease_now_ms) + OPERATION_MS
            data = encode_operation(
                declared.name, call.space, call.actor, expires_ms, idempotency, arguments, attempt, seen_entry
            )
            try:
                with self._admission.lane_of(declared.name):
                    outcome = await replica.propose(data, urgent=declared.urgent, deadline=call.deadline)
            except OutcomeUnknown:
                if idempotency is None and not declared.idempotent and not safe:
                    raise NoResponse from None
                how = "unchanged" if idempotency is None and not safe else "with the same idempotency key"
                text = f"the outcome is unknown; retry the request {how}"
                outcome = error_outcome(ApiError(UNAVAILABLE, text), 0, 0)
                break
            # A node that has just started or was partitioned underestimates lease time, so its operation may expire too
            # early. Applying that rejection updates its clock, and the node retries if the call has time left.
            expired = outcome.code == UNAVAILABLE.code and machine.lease_now_ms > expires_ms
            if not (expired or outcome.deferred) or self.now() >= call.deadline:
                break
        self.counters.commit_seconds.observe(perf_counter() - begun)
        return outcome
