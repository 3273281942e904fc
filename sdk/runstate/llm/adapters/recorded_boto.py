"""Send the signed requests of a boto3 client through the meter's transport, which records them in a durable job."""

from __future__ import annotations

import importlib
import io
from collections.abc import Iterator
from typing import Any

from runstate.errors import ConfigError
from runstate.llm.adapters.bodies import derive
from runstate.llm.adapters.clients import library_of
from runstate.llm.adapters.metering import Metering
from runstate.llm.adapters.transports import MeteredTransport
from runstate.llm.refusals import before_sending

_NOT_SENT = ("EndpointConnectionError", "ConnectTimeoutError", "ProxyConnectionError")


def never_connected(error: Exception) -> bool:
    """Return whether an error of botocore shows that the provider got no request."""
    errors = importlib.import_module("botocore.exceptions")
    return isinstance(error, tuple(getattr(errors, name) for name in _NOT_SENT))


class RecordingSender:
    """Translates between botocore and the meter's transport, on both sides of that."""

    def __init__(self, metering: Metering, client: Any) -> None:
        # Only the client's own session has its proxies, certificates and timeouts.
        self._session: Any = getattr(getattr(client, "_endpoint", None), "http_session", None)
        if self._session is None:
            raise ConfigError("attach: record=True cannot find the connections of this client; install boto3 1.45")
        self._http = library_of(None, sync=True)
        self._aws = importlib.import_module("botocore.awsrequest")
        self._metered = MeteredTransport(self._http, metering, self)

    def send(self, request: Any, **_: Any) -> Any:
        """Handle the event `before-send`, whose result botocore takes as the response."""
        content = request.body.read() if hasattr(request.body, "read") else request.body
        outgoing = self._http.Request(
            request.method, request.url, headers=dict(request.headers), content=content, extensions={"aws": request}
        )
        reply = self._metered.handle_request(outgoing)
        if "eventstream" not in reply.headers.get("content-type", ""):
            reply.read()
        return self._aws.AWSResponse(request.url, reply.status_code, dict(reply.headers), _RawResponse(reply))

    def handle_request(self, outgoing: Any) -> Any:
        """Send a request that the meter has admitted."""
        original = outgoing.extensions["aws"]
        request = self._aws.AWSPreparedRequest(
            original.method,
            original.url,
            self._aws.HeadersDict(outgoing.headers),
            outgoing.content,
            original.stream_output,
        )
        try:
            reply = self._session.send(request)
        except Exception as error:
            if never_connected(error):
                with before_sending():
                    raise
            raise
        if request.stream_output:
            body = derive(_Download, self._http.SyncByteStream)(reply.raw, reply.headers.get("content-length"))
        else:
            body = self._http.ByteStream(reply.content)
        return self._http.Response(reply.status_code, headers=dict(reply.headers), stream=body)


class _Download:
    """A urllib3 response as the body of an httpx one."""

    def __init__(self, raw: Any, length: str | None) -> None:
        self._raw = raw
        self._length = length

    def __iter__(self) -> Iterator[bytes]:
        yield from self._raw.stream()
        # botocore turns urllib3's check off, and its own check does not see this body.
        if self._length is not None and self._raw.tell() < int(self._length):
            errors = importlib.import_module("botocore.exceptions")
            raise errors.IncompleteReadError(actual_bytes=self._raw.tell(), expected_bytes=int(self._length))

    def close(self) -> None:
        self._raw.close()


class _RawResponse(io.BytesIO):
    """An httpx response with the methods that botocore calls on a urllib3 one."""

    def __init__(self, reply: Any) -> None:
        super().__init__(reply.content if reply.is_closed else b"")
        self._reply = reply

    def stream(self) -> Any:
        return self._reply.iter_bytes()

    def close(self) -> None:
        self._reply.close()
