"""Who may ask, judged behind a read index: for everything that apply does not judge itself.

Only what stands behind a read index may become a 401, 403 or 404. An operation of an unknown key would be refused by
apply as well, but as an entry in every node's log, so that callers without a key could fill it; they stop here.
"""

from __future__ import annotations

from runstate_api.core.replica import Replica
from runstate_api.http.request import Call
from runstate_statemachine.core.declarations import QUERIES, Operation, Query
from runstate_statemachine.machine import Outcome
from runstate_statemachine.primitives.queues import stored_payloads
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.tenancy.api_keys import ApiKey
from runstate_statemachine.tenancy.authorization import authenticate, require_permission


class Authorizer:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def is_known(self, call: Call, declared: Operation) -> bool:
        """Whether the caller is let in, as far as this node knows; only then the operation is worth an entry.

        A key that has ended is none: who has it could fill the log with renewals, which no rate bounds.
        """
        try:
            authenticate(self._replica.machine.view(call.space, call.actor), declared)
        except ApiError:
            return False
        return True

    def key_of(self, actor: bytes) -> ApiKey | None:
        """The key that somebody has shown, as far as this node knows; None for one that opens nothing, or no more."""
        try:
            return authenticate(self._replica.machine.view("", actor), QUERIES["whoami"])
        except ApiError:
            return None

    async def require(self, call: Call, declared: Operation | Query) -> ApiKey | None:
        """The key of the call, None for the operator.

        Raises UNAUTHENTICATED, FORBIDDEN, SPACE_SUSPENDED or Unavailable.
        """
        await self._replica.read(call.deadline)
        machine = self._replica.machine
        call.read_index = machine.index
        return authenticate(machine.view(call.space, call.actor), declared)

    async def admit(self, call: Call, declared: Operation | Query) -> Outcome | None:
        """Everything that is checked before the validity of a call: key and space, idempotency record, permission.

        Returns the kept answer when the same request was answered before. Raises what `require` raises, FORBIDDEN or
        IDEMPOTENCY_CONFLICT.
        """
        key = await self.require(call, declared)
        if isinstance(declared, Operation) and not declared.idempotent and (keyed := _idempotency(call)) is not None:
            view = self._replica.machine.view(call.space, call.actor)
            answered = stored_payloads.recall(view, *keyed)
            if answered is not None:
                return Outcome(answered.status, "", answered.body, answered.index, answered.position, replayed=True)
        require_permission(key, declared)
        return None


def _idempotency(call: Call) -> tuple[str, bytes] | None:
    try:
        return call.idempotency()
    except ApiError:
        return None
