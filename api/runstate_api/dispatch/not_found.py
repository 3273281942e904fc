"""Paths and methods that nothing stands behind: 404 and 405 in the envelope.

Below a space, under a key and for the operator they are told only to who may ask there.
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

NAME = "nowhere"


class _ErrorEndpoint:
    """One request to nowhere, as an endpoint."""

    name = NAME
    method = ""
    template = ""
    rate_limit_exempt = False

    def __init__(self, access: Access | None, gate: Authorizer, why: ApiError) -> None:
        self.access = access
        self._authorizer = gate
        self._error = why

    async def handle(self, call: Call) -> Result:
        if self.access is not None:
            await self._authorizer.require(call, placeholder_query(self.access))
        raise self._error


class NotFoundHandler:
    def __init__(self, router: Router, replica: Replica) -> None:
        self._router = router
        self._authorizer = Authorizer(replica)

    def endpoint(self, call: Call, parts: Sequence[str]) -> Endpoint:
        """What refuses this call."""
        access = access_of(parts)
        if access is Access.SPACE:
            call.space = parts[2]
        return self.error_endpoint(access, self._error(call, parts))

    def error_endpoint(self, access: Access | None, why: ApiError) -> Endpoint:
        """An endpoint that gives this refusal to those who may ask there."""
        return _ErrorEndpoint(access, self._authorizer, why)

    def _error(self, call: Call, parts: Sequence[str]) -> ApiError:
        path = call.path[:200]
        allowed = self._router.allowed(parts)
        if allowed:
            return ApiError(METHOD_NOT_ALLOWED, f"{path} takes {', '.join(allowed)}", allow=allowed)
        if parts and not parts[-1] and self._router.allowed(parts[:-1]):
            return ApiError(NOT_FOUND, f"there is no path {path}; without the slash at its end there is")
        return ApiError(NOT_FOUND, f"there is no path {path}")


def placeholder_query(access: Access) -> Query:
    """What stands for a declaration where only the caller's key and space are judged."""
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
    raise AssertionError("nothing stands behind this path")
