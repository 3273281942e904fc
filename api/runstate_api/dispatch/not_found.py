"""404 and 405 responses for unknown paths and methods.

Under a prefix that requires a key, the caller is authenticated first, so these errors reveal nothing without one.
"""

from __future__ import annotations

from collections.abc import Sequence

from runstate_api.auth.authorization import Authorizer
from runstate_api.core.replica import Replica
from runstate_api.http.endpoint import Endpoint, Result
from runstate_api.http.request import Call
from runstate_api.http.router import Router, access_of
from runstate_statemachine.core.declarations import NONE, Access, Query
from runstate_statemachine.schema.errors import METHOD_NOT_ALLOWED, NOT_FOUND, ApiError
from runstate_statemachine.schema.types import Request, Response

NAME = "nowhere"  # the `operation` label of these requests in metrics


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


class NotFoundHandler:
    """Creates the endpoint for a call that matches no route."""

    def __init__(self, router: Router, replica: Replica) -> None:
        self._router = router
        self._authorizer = Authorizer(replica)

    def endpoint(self, call: Call, parts: Sequence[str]) -> Endpoint:
        """Return an endpoint that rejects this call with 404 or 405."""
        access = access_of(parts)
        if access is Access.SPACE:
            call.space = parts[2]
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
        return ApiError(NOT_FOUND, f"unknown path {path}")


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
        doc="",
        handle=_never,
    )


def _never(*_: object) -> Response:
    raise AssertionError("a placeholder query must never run")
