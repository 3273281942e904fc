"""404 and 405 responses for unknown paths and methods.

Under a prefix that requires a key, the caller is authenticated first, so these errors reveal nothing without one.

Some reverse proxies decode `%2F`, which splits a claim's key into several segments. A renewal or release is served
anyway, so that a client can keep and release what it has acquired. Such a proxy may also have merged slashes, so the
joined key is a guess, and only the token makes it safe. Routes without a token therefore remain unknown.
"""

from collections.abc import Sequence

from runstate_api.auth.authorization import Authorizer
from runstate_api.core.replica import Replica
from runstate_api.http.endpoint import Endpoint, Result
from runstate_api.http.request import Call
from runstate_api.http.router import Router, access_of, fields_of
from runstate_statemachine.core.declarations import NONE, Access, Query
from runstate_statemachine.machine import Outcome, error_outcome
from runstate_statemachine.schema.errors import METHOD_NOT_ALLOWED, NOT_FOUND, STALE_CLAIM, ApiError
from runstate_statemachine.schema.types import Request, Response

NAME = "nowhere"  # the `operation` label of these requests in metrics

_DECODED = "encode each slash in a name as %2F, and make sure that no proxy decodes the path"


class _ErrorEndpoint:
    """An endpoint that authenticates the caller and then raises a fixed error."""

    name = NAME
    method = ""
    template = ""
    rate_limit_exempt = False

    def __init__(self, access: Access | None, authorizer: Authorizer, error: ApiError) -> None:
        self.access = access
        self._authorizer = authorizer
        self._error = error

    async def handle(self, call: Call) -> Result:
        if self.access is not None:
            await self._authorizer.require(call, placeholder_query(self.access))
        raise self._error


class _JoinedKeyEndpoint:
    """The renewal or release of a claim whose key arrived as several segments."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self.name = endpoint.name
        self.method = endpoint.method
        self.template = endpoint.template
        self.access = endpoint.access
        self.rate_limit_exempt = endpoint.rate_limit_exempt

    async def handle(self, call: Call) -> Result:
        result = await self._endpoint.handle(call)
        if not isinstance(result, Outcome) or result.code != STALE_CLAIM.code:
            return result
        text = (
            f"the token is not valid for the key {call.values[0]!r}; if that is not the key that you sent, {_DECODED}"
        )
        return error_outcome(ApiError(STALE_CLAIM, text), result.index, result.position)


class NotFoundHandler:
    """Creates the endpoint for a call that matches no route."""

    def __init__(self, router: Router, replica: Replica) -> None:
        self._router = router
        self._authorizer = Authorizer(replica)

    def endpoint(self, call: Call, parts: Sequence[str]) -> Endpoint:
        """Return an endpoint that rejects this call with 404 or 405, unless only a claim's key is split."""
        access = access_of(parts)
        if access is Access.SPACE:
            call.space = parts[2]
            if len(parts) > 6 and parts[3] == "claims" and parts[-1] in ("renew", "release"):
                key = "/".join(parts[4:-1])
                if found := self._router.match(call.method, [*parts[:4], key, parts[-1]]):
                    call.values = [key]
                    return _JoinedKeyEndpoint(found[0])
        return self.error_endpoint(access, self._error(call, parts))

    def error_endpoint(self, access: Access | None, error: ApiError) -> Endpoint:
        """Return an endpoint that raises `error` once the caller has passed the check for `access`."""
        return _ErrorEndpoint(access, self._authorizer, error)

    def _error(self, call: Call, parts: Sequence[str]) -> ApiError:
        path = call.path[:200]
        allowed = self._router.allowed(parts)
        if allowed:
            return ApiError(METHOD_NOT_ALLOWED, f"{path} allows only {', '.join(allowed)}", allow=allowed)
        if parts and not parts[-1] and self._router.allowed(parts[:-1]):
            return ApiError(NOT_FOUND, f"unknown path {path}; remove the trailing slash")
        if self._has_split_name(call.method, parts):
            return ApiError(NOT_FOUND, f"unknown path {path}; {_DECODED}")
        return ApiError(NOT_FOUND, f"unknown path {path}")

    def _has_split_name(self, method: str, parts: Sequence[str]) -> bool:
        """Return whether the path would match if some of its segments were one name or key."""
        for before, after in ((4, 0), (5, 0), (4, 1)):  # `/runs/NAME`, `/KIND/by-name/NAME` and `/claims/KEY/VERB`
            end = len(parts) - after
            found = self._router.match(method, [*parts[:before], "/", *parts[end:]]) if end > before + 1 else None
            if found is not None and fields_of(found[0].template)[-1] in ("name", "key"):
                return True
        return False


def placeholder_query(access: Access) -> Query:
    """Return a dummy declaration for checking only the caller's key and space."""
    return Query(
        name=NAME,
        method="",
        path="",
        access=access,
        permissions=NONE,
        request=Request,
        response=Response,
        errors=(),
        topics=None,
        settled=None,
        again=None,
        skip=None,
        routine=False,
        doc="",
        handle=_never,
    )


def _never(*_: object) -> Response:
    raise AssertionError("a placeholder query must never run")
