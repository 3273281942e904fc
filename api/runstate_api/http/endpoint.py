"""What stands behind a path: an endpoint takes a call and gives a result, or raises a refusal."""

from __future__ import annotations

from typing import Protocol, TypeAlias

from runstate_api.http.request import Call
from runstate_api.http.response import Page
from runstate_api.http.streaming import StreamedResponse
from runstate_statemachine.core.declarations import Access
from runstate_statemachine.machine import Outcome


class NoResponse(Exception):
    """The outcome is unknown and a repeat would not be safe: the connection is closed without an answer."""


Result: TypeAlias = Outcome | Page | StreamedResponse  # the last one has been sent already


class Endpoint(Protocol):
    """name: the label of its metrics. access: whose call it is, None when it needs no key. template: the whole path.

    answer may raise Refused, Unavailable (nothing was changed) or NoAnswer.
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
