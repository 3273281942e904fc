"""The HTTP server of an endpoint, which passes an agent's requests to a metered transport.

It calls the transport without a client, because a client would add headers and cookies, and log URLs that contain keys.
"""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
import ssl
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any
from urllib.parse import unquote

from aiohttp import web

from runstate import errors
from runstate._core.runtime.reporting import escape_record
from runstate.llm import requests
from runstate.llm.accounts.accounting import Account
from runstate.llm.servers import ENDPOINTS

HOST = "127.0.0.1"
BODY_BYTES = 64 * 2**20
CONNECT_SECONDS = 10.0  # the agent's own timeout covers the rest of a call

_HOP_BY_HOP = {"connection", "keep-alive", "proxy-authorization", "proxy-connection", "te", "trailer", "upgrade"}
_FRAMING = {"content-length", "transfer-encoding"}
_NOT_IN_REQUESTS = _HOP_BY_HOP | _FRAMING | {"host", "expect", "accept-encoding"}
_NOT_IN_RESPONSES = _HOP_BY_HOP | _FRAMING | {"content-encoding"}
_FINAL = (errors.BudgetExceededError, errors.StoppedError, errors.LeaseLostError)
_VERSIONED = re.compile(r"/v\d|/deployments/|/model/")  # clients differ in whether they add the version
_OWN_VERSION = re.compile(r"((up|down)load/)?v1beta/")  # LiteLLM adds Gemini's version for files, but not for calls
_SILENT = logging.Logger(__name__, logging.CRITICAL)  # aiohttp quotes a malformed request, which may contain a key

logger = logging.getLogger("runstate.endpoint")  # `runstate meter` prints its records
logger.addFilter(escape_record)


class Forwarder:
    """Serves one secret path for each provider.

    Attributes:
        calls: The number of requests that are known to cost money.
        refusal: The error of a cap or of an ended run or attempt, or else that of the latest call if it was refused.
    """

    def __init__(self, account: Account, providers: Iterable[str]) -> None:
        self.calls = 0
        self.refusal: errors.RunstateError | None = None
        self._account = account
        self._used: set[str] = set()
        self._forwarding: set[asyncio.Future[None]] = set()
        self._providers = {secrets.token_hex(16): url for url in providers}

    @asynccontextmanager
    async def serving(self, http: Any, transport: Any) -> AsyncIterator[dict[str, str]]:
        """Listen, and yield each provider's local URL. At the end, cancel and settle the calls in progress."""
        self._http = http
        self._transport = transport
        app = web.Application(client_max_size=BODY_BYTES)
        app.router.add_route("*", "/{path:.*}", self._handle)
        runner = web.AppRunner(
            app, access_log=None, logger=_SILENT, handler_cancellation=True, auto_decompress=False, shutdown_timeout=5
        )
        await runner.setup()
        port = 0
        try:
            await web.TCPSite(runner, HOST, 0).start()
            port = runner.addresses[0][1]
            ENDPOINTS.add((HOST, port))
            yield {url: f"http://{HOST}:{port}/{secret}" for secret, url in self._providers.items()}
        finally:
            ENDPOINTS.discard((HOST, port))
            for site in runner.sites:
                await site.stop()
            for connection in runner.server.connections if runner.server else ():
                if connection.transport is not None:
                    connection.transport.abort()
            await asyncio.gather(*self._forwarding)  # aiohttp does not wait for a handler whose agent has left
            await runner.cleanup()

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        path, mark, query = request.raw_path.partition("?")
        secret, slash, rest = path[1:].partition("/")
        provider = self._providers.get(secret)
        if provider is None or ".." in unquote(rest).replace("\\", "/").split("/"):
            return _error(404, "no such path; use the whole URL of the endpoint as the base URL")
        if isinstance(self.refusal, _FINAL):  # some agents answer a refusal by trying another model
            return _refusal(self.refusal)
        if request.headers.get("upgrade", "").lower() == "websocket":
            return _error(426, "WebSocket connections are not metered; use HTTP")  # agents fall back after this status
        if requests.is_signed(request.headers, query):
            return _error(400, "an AWS signature does not survive forwarding; use a Bedrock API key")
        try:
            content = await request.read()
        except web.HTTPRequestEntityTooLarge:
            return _error(413, f"the request is larger than {BODY_BYTES // 2**20} MiB; send a smaller one")
        headers = [pair for pair in request.raw_headers if pair[0].decode("latin-1").lower() not in _NOT_IN_REQUESTS]
        outgoing = self._http.Request(
            request.method,
            (provider.removesuffix("/v1beta") if _OWN_VERSION.match(rest) else provider) + slash + rest + mark + query,
            headers=headers,
            content=content,
            extensions={"timeout": {"connect": CONNECT_SECONDS}},
        )
        if provider not in self._used:
            self._used.add(provider)
            logger.info("forwarding to %s", provider)
        self._forwarding.add(ended := asyncio.get_running_loop().create_future())
        try:
            return await self._forward(request, outgoing)
        finally:
            self._forwarding.remove(ended)
            ended.set_result(None)

    async def _forward(self, request: web.Request, outgoing: Any) -> web.StreamResponse:
        url = outgoing.url
        is_paid = requests.api_of(url.path) is not None or requests.is_paid_post(url.host, url.path)
        is_call = outgoing.method == "POST" and is_paid
        self.calls += is_call
        try:
            reply = await self._transport.handle_async_request(outgoing)
        except errors.RunstateError as error:
            self._note_refusal(error, is_call=is_call)
            return _refusal(error)
        except self._http.HTTPError as error:
            return _error(502, self._explain(error, url.host))
        try:
            if is_call and not isinstance(self.refusal, _FINAL):
                self.refusal = None
            if 300 <= reply.status_code < 400 and "location" in reply.headers:  # following it would bypass the meter
                return _error(502, f"{url.host} redirected the request; give the endpoint the final URL")
            if is_call and reply.status_code == 404 and not _VERSIONED.search(url.path):
                return _error(404, f"{url.host} did not find {url.path}; the provider's URL may need /v1")
            return await self._relay(request, reply)
        finally:
            await reply.aclose()

    def _explain(self, error: BaseException, host: str) -> str:
        """Describe a failure without its message, which may quote a header."""
        cause: BaseException | None = error
        while cause is not None and not isinstance(cause, ssl.SSLCertVerificationError):
            cause = cause.__cause__ or cause.__context__
        if cause is None:
            return f"failed to get a response from {host}: {type(error).__name__}"
        message = (
            f"the certificate of {host} was rejected: {cause.verify_message}. To trust a private CA, set SSL_CERT_FILE "
            "to a file that has its certificate, in the environment of the meter"
        )
        self._account.warn_once(("certificate", host), message)
        return message

    def _note_refusal(self, error: errors.RunstateError, *, is_call: bool) -> None:
        if not isinstance(error, _FINAL):
            self._account.warn_once(("refusal", type(error).__name__), f"the endpoint refused a request: {error}")
        if (is_call or isinstance(error, _FINAL)) and not isinstance(self.refusal, _FINAL):
            self.refusal = error

    async def _relay(self, request: web.Request, reply: Any) -> web.StreamResponse:
        headers = [(name, value) for name, value in reply.headers.multi_items() if name not in _NOT_IN_RESPONSES]
        response = web.StreamResponse(status=reply.status_code, headers=headers)
        with suppress(ConnectionError):  # the agent has left
            await response.prepare(request)
            try:
                async for chunk in reply.aiter_bytes():
                    await response.write(chunk)
            except self._http.HTTPError:
                if request.transport is not None:  # ending the body would make it look complete
                    request.transport.close()
        return response


def _refusal(error: errors.RunstateError) -> web.Response:
    if isinstance(error, errors.BudgetExceededError):
        return _error(402, str(error))
    passes = isinstance(error, errors.TimeoutError) or errors.is_transient(error)
    return _error(503 if passes else 400, str(error))


def _error(status: int, cause: str) -> web.Response:
    """Return a response whose message the providers' clients can read, and which they retry only from status 500."""
    message = f"runstate: {cause}"
    body = {"type": "error", "message": message, "error": {"type": "runstate_error", "message": message}}
    return web.json_response(body, status=status, headers={} if status >= 500 else {"x-should-retry": "false"})
