"""Check responses against the OpenAPI document. `Api` checks every response of every test."""

from collections.abc import Mapping, Sequence
from typing import Any

from runstate_api.http.endpoint import Endpoint
from runstate_api.http.router import Router
from runstate_api.openapi.document import document

# HTTP's own framing, and headers that only instruct browsers and proxies.
UNDOCUMENTED_HEADERS = {
    "cache-control",
    "connection",
    "content-length",
    "content-security-policy",
    "content-type",
    "cross-origin-opener-policy",
    "cross-origin-resource-policy",
    "referrer-policy",
    "server",
    "transfer-encoding",
    "x-accel-buffering",
    "x-content-type-options",
}

RESPONSES: dict[str, Any] = {}  # by endpoint name; generating them is slow, so the servers of a process share them


class Documented:
    """The documented responses of a server's endpoints."""

    def __init__(self, endpoints: Sequence[Endpoint]) -> None:
        self._router = Router(endpoints)
        for methods in document(one for one in endpoints if one.name not in RESPONSES)["paths"].values():
            RESPONSES.update({operation["operationId"]: operation["responses"] for operation in methods.values()})

    def name(self, method: str, path: str) -> str | None:
        """Return the name of the endpoint that serves a request, or None."""
        found = self._router.match(method, path.partition("?")[0].split("/")[1:])
        return None if found is None else found[0].name

    def check(self, method: str, path: str, status: int, headers: Mapping[str, str]) -> None:
        """Raise AssertionError if the document lacks a success status, or a header of a response that it has."""
        if (name := self.name(method, path)) is None:
            return
        response = RESPONSES[name].get(str(status))
        if response is None:
            assert status >= 400, f"{name} responded with {status}, which the OpenAPI document does not declare"
            return
        declared = {header.lower() for header in response["headers"]}
        missing = {header.lower() for header in headers} - declared - UNDOCUMENTED_HEADERS
        assert not missing, f"the {status} of {name} has {missing}, which the OpenAPI document does not declare"
