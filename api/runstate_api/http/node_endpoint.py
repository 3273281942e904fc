"""Endpoints of the node itself, which the machine has no part in: declared with what OpenAPI says about them."""

from __future__ import annotations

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
    """respond: gives the result, and judges the caller itself where access names a key.

    request, response: types of the bodies for the schema, None for none or no JSON. query: the request whose fields are
    its parameters. errors: beyond what any call may
    be refused with.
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
