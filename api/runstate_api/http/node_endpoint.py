"""Declare endpoints that the node serves itself, outside the state machine."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import msgspec

from runstate_api.http.endpoint import Result
from runstate_api.http.request import Call
from runstate_api.http.response import JSON
from runstate_statemachine.core.declarations import Access
from runstate_statemachine.schema.errors import ErrorCode
from runstate_statemachine.schema.types import Request


@dataclass(frozen=True, slots=True)
class NodeEndpoint:
    """An endpoint with a handler function and its OpenAPI description.

    Attributes:
        doc: The description in the OpenAPI document.
        respond: The handler. It must authorize the caller itself if `access` requires a key.
        request: The type of the JSON request body, or None.
        query: The type whose fields are the query parameters, or None.
        response: The type of the JSON response body, or None.
        errors: The errors that it can return, besides those common to all endpoints.
    """

    name: str
    method: str
    template: str
    access: Access | None
    doc: str
    respond: Callable[[Call], Awaitable[Result]]
    request: type[msgspec.Struct] | None = None
    query: type[Request] | None = None
    response: type[msgspec.Struct] | None = None
    content_type: str = JSON
    errors: tuple[ErrorCode, ...] = ()
    rate_limit_exempt: bool = False

    async def handle(self, call: Call) -> Result:
        return await self.respond(call)
