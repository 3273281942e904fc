"""Who asks this node, and how often: rates of requests for a key, a space and the node, and the keys that are in use.

Three numbers a request, compared and moved on: a rate is kept as the moment at which what was used of it is made up for
(a leaky bucket as a meter, the GCRA of ATM networks). WINDOW_SECONDS of a rate may come at once.

Renewals, hand-backs and what else is urgent are never refused, nor is the operator. All who come with unknown keys
count as one, so they take no more of the node than one key may.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from runstate_api.core.limits import ClientLimits
from runstate_api.http.endpoint import Endpoint
from runstate_api.http.request import Call
from runstate_statemachine.schema.errors import RATE_LIMITED, SERVICE_RATE_LIMITED, ApiError
from runstate_statemachine.schema.log_entry import OPERATOR
from runstate_statemachine.tenancy.api_keys import ApiKey

WINDOW_SECONDS = 5.0


class _Meter:
    """made_up_at: loop time from which on there is room again. seconds: that one request takes."""

    __slots__ = ("allowed_at", "interval_seconds")

    def __init__(self, rate: int) -> None:
        self.allowed_at = 0.0
        self.interval_seconds = 1 / rate if rate else 0.0


class _Caller(_Meter):
    """key_id: None for who has no known key."""

    __slots__ = ("key_id", "space", "used")

    def __init__(self, rate: int, space: _Meter, key_id: str | None) -> None:
        super().__init__(rate)
        self.space = space
        self.key_id = key_id
        self.used = False


class RateLimiter:
    def __init__(
        self, limits: ClientLimits, find: Callable[[bytes], ApiKey | None], endpoints: Iterable[Endpoint]
    ) -> None:
        """find: the key of this hash, as far as this node knows; None for one that has ended."""
        self._limits = limits
        self._find = find
        self._exempt = frozenset(endpoint.name for endpoint in endpoints if _is_exempt(endpoint))
        self._node = _Meter(limits.rate_of_node)
        self._spaces: dict[str, _Meter] = {}  # as many as there are spaces
        self._operator = _Caller(0, _Meter(0), None)
        self._unknown = _Caller(limits.rate_of_key, _Meter(0), None)
        self._callers: dict[bytes, _Caller] = {}

    def admit(self, call: Call, endpoint: Endpoint) -> None:
        """Count a call. Raises RATE_LIMITED or SERVICE_RATE_LIMITED."""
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

    def take_used(self, now: float) -> list[str]:
        """The ids of the keys that were used since this was asked last. Forgets who makes no difference any more, and
        whose key has ended: they are strangers from now on."""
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
            whose, rate, until = "the key", self._limits.rate_of_key, caller.allowed_at
        elif caller.space.allowed_at > now:
            whose, rate, until = "the space", self._limits.rate_of_space, caller.space.allowed_at
        else:
            whose, rate, until = "this node", self._limits.rate_of_node, self._node.allowed_at
        return ApiError(
            SERVICE_RATE_LIMITED if whose == "this node" else RATE_LIMITED,
            f"{whose} has had its {rate} requests a second here; renewals and hand-backs are always taken",
            retry_after_ms=int(1000 * (until - now)) + 1,
        )


def _is_exempt(endpoint: Endpoint) -> bool:
    """Whether it is never refused for a rate. A batch is not, but each of its operations by itself."""
    if endpoint.access is None or endpoint.name == "batch":
        return True
    return endpoint.rate_limit_exempt
