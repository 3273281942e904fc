"""The `Endpoint` interface: take a call and return a result, or raise an API error."""

from typing import Protocol, TypeAlias

from runstate_api.http.request import Call
from runstate_api.http.response import Page
from runstate_api.http.streaming import StreamedResponse
from runstate_statemachine.core.declarations import Access
from runstate_statemachine.machine import Outcome


class NoResponse(Exception):
    """Close the connection without a response: the client is gone, or the outcome is unknown and a retry is unsafe."""


Result: TypeAlias = Outcome | Page | StreamedResponse  # a StreamedResponse has already been sent


class Endpoint(Protocol):
    """The handler of one method and path.

    `handle` may raise ApiError, Unavailable (nothing was changed) or NoResponse.

    Attributes:
        name: The `operation` label in metrics, and the OpenAPI operation ID.
        template: The full path, with `{field}` placeholders.
        access: The kind of key that it requires, or None if it requires none.
        rate_limit_exempt: API rate limits do not apply to it.
    """

    @property
    def name(self) -> str: ...
    @property
    def method(self) -> str: ...
    @property
    def template(self) -> str: ...
    @property
    def access(self) -> Access | None: ...
    @property
    def rate_limit_exempt(self) -> bool: ...

    async def handle(self, call: Call) -> Result: ...
