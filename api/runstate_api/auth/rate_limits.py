"""Limit the request rate per API key, per space and per node, and track which keys are in use.

Each limit is a GCRA meter (a leaky bucket): one timestamp that every request compares and advances. A client may burst
WINDOW_SECONDS' worth of requests. A bulk operation is admitted like one request and charged for its other items
afterwards, because only its response shows how many it handled.

Urgent operations, such as renewals and releases, are exempt, and so is the operator. All unknown keys share one meter,
so together they get no more than one key's rate.
"""

from collections.abc import Callable, Iterable

from msgspec import Raw
from msgspec.json import Decoder

from runstate_api.core.limits import ClientLimits
from runstate_api.http.endpoint import Endpoint
from runstate_api.http.request import Call
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.errors import RATE_LIMITED, SERVICE_RATE_LIMITED, ApiError
from runstate_statemachine.schema.log_entry import OPERATOR
from runstate_statemachine.tenancy.api_keys import ApiKey

WINDOW_SECONDS = 5.0

_decode_fields = Decoder(dict[str, Raw]).decode
_decode_items = Decoder(list[Raw]).decode


class _Meter:
    """One rate limit.

    Attributes:
        allowed_at: The loop time from which the next request is allowed.
        interval_seconds: How far each request advances `allowed_at`; 0 for no limit.
    """

    __slots__ = ("allowed_at", "interval_seconds")

    def __init__(self, rate: int) -> None:
        self.allowed_at = 0.0
        self.interval_seconds = 1 / rate if rate else 0.0


class _Caller(_Meter):
    """The meter of one API key. `key_id` is None for the operator and for unknown keys."""

    __slots__ = ("key_id", "space", "used")

    def __init__(self, rate: int, space: _Meter, key_id: str | None) -> None:
        super().__init__(rate)
        self.space = space
        self.key_id = key_id
        self.used = False


class RateLimiter:
    """The API rate limits of one node."""

    def __init__(
        self, limits: ClientLimits, find: Callable[[bytes], ApiKey | None], endpoints: Iterable[Endpoint]
    ) -> None:
        """`find` returns an actor's API key from local state, or None if it is unknown or no longer valid."""
        self._limits = limits
        self._find = find
        self._exempt = frozenset(endpoint.name for endpoint in endpoints if _is_exempt(endpoint))
        self._items_fields = {name: one.items_field for name, one in OPERATIONS.items() if one.items_field}
        self._node = _Meter(limits.rate_of_node)
        self._spaces: dict[str, _Meter] = {}  # at most one per space
        self._operator = _Caller(0, _Meter(0), None)
        self._unknown = _Caller(limits.rate_of_key, _Meter(0), None)
        self._callers: dict[bytes, _Caller] = {}

    def admit(self, call: Call, endpoint: Endpoint) -> None:
        """Count a call against its limits. Raises RATE_LIMITED or SERVICE_RATE_LIMITED."""
        caller = self._callers.get(call.actor)
        if caller is None:
            caller = self._register(call.actor)
        if caller is not self._unknown:
            caller.used = True
            if call.connection is not None:
                call.connection.authenticated = True
        if endpoint.name in self._exempt or caller is self._operator:
            return
        now, space, node = call.started, caller.space, self._node
        if caller.allowed_at > now or space.allowed_at > now or node.allowed_at > now:
            raise self._limit_error(caller, now)
        least = now - WINDOW_SECONDS
        caller.allowed_at = (caller.allowed_at if caller.allowed_at > least else least) + caller.interval_seconds
        space.allowed_at = (space.allowed_at if space.allowed_at > least else least) + space.interval_seconds
        node.allowed_at = (node.allowed_at if node.allowed_at > least else least) + node.interval_seconds

    def charge_items(self, call: Call, endpoint: Endpoint, outcome: Outcome) -> None:
        """Count the items of a bulk response beyond the first, which `admit` counted."""
        field = self._items_fields.get(endpoint.name)
        if field is None or outcome.status != 200 or outcome.replayed:
            return
        extra = len(_decode_items(_decode_fields(outcome.body)[field])) - 1
        caller = self._callers.get(call.actor) or self._register(call.actor)
        for meter in (caller, caller.space, self._node):
            meter.allowed_at = max(meter.allowed_at, call.started - WINDOW_SECONDS) + extra * meter.interval_seconds

    def take_used(self, now: float) -> list[str]:
        """Return the IDs of the keys used since the last call.

        Also drops the meters that are back to their full burst, and those of keys that are no longer valid.
        """
        used = [caller.key_id for caller in self._callers.values() if caller.used and caller.key_id is not None]
        kept = {
            actor: caller
            for actor, caller in self._callers.items()
            if caller.allowed_at > now - WINDOW_SECONDS and self._find(actor) is not None
        }
        for caller in kept.values():
            caller.used = False
        self._callers = kept
        return used

    def _register(self, actor: bytes) -> _Caller:
        if actor == OPERATOR:
            return self._operator
        key = self._find(actor) if actor else None
        if key is None:
            return self._unknown
        space = self._spaces.get(key.space)
        if space is None:
            space = self._spaces[key.space] = _Meter(self._limits.rate_of_space)
        caller = self._callers[actor] = _Caller(self._limits.rate_of_key, space, key.id)
        return caller

    def _limit_error(self, caller: _Caller, now: float) -> ApiError:
        if caller.allowed_at > now:
            whose, rate, until = "the API key", self._limits.rate_of_key, caller.allowed_at
        elif caller.space.allowed_at > now:
            whose, rate, until = "the space", self._limits.rate_of_space, caller.space.allowed_at
        else:
            whose, rate, until = "this node", self._limits.rate_of_node, self._node.allowed_at
        return ApiError(
            SERVICE_RATE_LIMITED if whose == "this node" else RATE_LIMITED,
            f"{whose} exceeded its limit of {rate} requests per second; retry later (renewals and releases are exempt)",
            retry_after_ms=int(1000 * (until - now)) + 1,
        )


def _is_exempt(endpoint: Endpoint) -> bool:
    """Return whether an endpoint has no rate limit. A batch is exempt because its operations count individually."""
    if endpoint.access is None or endpoint.name == "batch":
        return True
    return endpoint.rate_limit_exempt
