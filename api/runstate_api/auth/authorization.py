"""Authorize requests that never reach the log, where the state machine would authorize them.

A 401, 403 or 404 is sent only after a ReadIndex, so it never comes from stale state. Operations with an unknown key
stop here too. The state machine would reject them, but only after they had taken space in every node's log.
"""

from runstate_api.core.replica import Replica
from runstate_api.http.request import Call
from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import QUERIES, Access, Operation, Query
from runstate_statemachine.machine import Outcome
from runstate_statemachine.primitives.queues.operations import stored_payloads
from runstate_statemachine.schema.errors import ApiError, ErrorCode
from runstate_statemachine.tenancy.api_keys import ApiKey
from runstate_statemachine.tenancy.authorization import authenticate, require_permission

_SPACE = Access.SPACE


class Authorizer:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def is_known(self, call: Call, declared: Operation) -> bool:
        """Return whether local state accepts the caller's key, so that the operation can be proposed without a read.

        A revoked or expired key is not accepted. Its holder could fill the log with renewals, which have no rate limit.
        """
        return self.local_error(call, declared) is None

    def local_error(self, call: Call, declared: Operation | Query) -> ErrorCode | None:
        """Return why local state, which may be stale, rejects the caller's key, or None if it accepts the key."""
        machine = self._replica.machine
        if declared.access is _SPACE and machine.store.auth_cache.is_valid_at_any_time(call.actor, call.space):
            return None  # saves building a view, which reads the clock
        try:
            authenticate(machine.view(call.space, call.actor), declared)
        except ApiError as error:
            return error.error
        return None

    def key_of(self, actor: bytes) -> ApiKey | None:
        """Return the actor's API key from local state, or None if it is unknown or no longer valid."""
        try:
            return authenticate(self._replica.machine.view("", actor), QUERIES["whoami"])
        except ApiError:
            return None

    async def require(self, call: Call, declared: Operation | Query) -> ApiKey | None:
        """Authenticate the call after a ReadIndex. Return its API key, or None for the operator.

        Raises UNAUTHENTICATED, FORBIDDEN, SPACE_SUSPENDED or Unavailable.
        """
        return authenticate(await self._current_view(call), declared)

    async def admit(self, call: Call, declared: Operation | Query) -> Outcome | None:
        """Run the checks that precede validation: key and space, idempotency record, permission.

        Returns the stored response if this is a retry of a completed request. Raises IDEMPOTENCY_CONFLICT, FORBIDDEN or
        any error of `require`.
        """
        view = await self._current_view(call)
        key = authenticate(view, declared)
        if isinstance(declared, Operation) and not declared.idempotent and (keyed := _idempotency(call)) is not None:
            stored = stored_payloads.recall(view, *keyed)
            if stored is not None:
                return Outcome(stored.status, "", stored.body, stored.index, stored.position, replayed=True)
        require_permission(key, declared)
        return None

    async def _current_view(self, call: Call) -> View:
        await self._replica.read(call.deadline)
        machine = self._replica.machine
        call.read_index = machine.index
        return machine.view(call.space, call.actor)


def _idempotency(call: Call) -> tuple[str, bytes] | None:
    try:
        return call.idempotency()
    except ApiError:
        return None
