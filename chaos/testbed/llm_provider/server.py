"""The provider's HTTP server."""

import asyncio
import contextlib
import json
import math
import time
import zlib
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from dataclasses import replace
from decimal import Decimal
from functools import partial
from typing import Any, Self

from aiohttp import web

from chaos.testbed.background_loop import HOST, BackgroundLoop
from chaos.testbed.llm_provider.behavior import BEHAVIOR_HEADER, Behavior
from chaos.testbed.llm_provider.billing import PRICES, Account, TokenBucket
from chaos.testbed.llm_provider.formats import FORMATS, embeddings, encode_event, translate_gemini_request
from chaos.testbed.llm_provider.replies import Json, compose_reply

Pace = Callable[[Behavior, int], Awaitable[None]]

_SPLIT_PAUSE_SECONDS = 0.001  # lets the client read each piece separately


class Provider:
    """A context manager that serves the provider from a background thread.

    A request is billed when it is accepted. It then takes one unit of `rpm`, and its actual input and output tokens
    from `tpm`. If either token bucket is short, the response is 429 and nothing is taken.

    Attributes:
        url: The base URL, without `/v1`.
        requests: The path, headers (in lower case) and body of the last 100 requests.
        bills: The cost of the accepted requests by each of their `Behavior.payers`, in dollars.
    """

    url: str

    def __init__(self, *, rpm: int | None = None, tpm: int | None = None, window_seconds: float = 60) -> None:
        self._exit_stack = contextlib.ExitStack()
        self._open_responses = 0
        self.reset(rpm=rpm, tpm=tpm, window_seconds=window_seconds)

    def __enter__(self) -> Self:
        background = self._exit_stack.enter_context(BackgroundLoop())
        runner = background.run(self._start())
        self._exit_stack.callback(lambda: background.run(runner.cleanup()))
        self.url = f"http://{HOST}:{runner.addresses[0][1]}"
        return self

    def __exit__(self, *_: object) -> None:
        self._exit_stack.close()

    def reset(self, *, rpm: int | None = None, tpm: int | None = None, window_seconds: float = 60) -> None:
        """Clear the bill, the statistics and all behaviors, and replace the limits."""
        self.requests: deque[Json] = deque(maxlen=100)
        self.bills: defaultdict[str, Decimal] = defaultdict(Decimal)
        self._request_bucket = TokenBucket(rpm, window_seconds) if rpm else None
        self._token_bucket = TokenBucket(tpm, window_seconds) if tpm else None
        self._default = Behavior()
        self._enqueued: deque[Json] = deque()
        self._total = Account()
        self._by_model: defaultdict[str, Account] = defaultdict(Account)
        self._peak_open_responses = 0

    def configure(self, **fields: Any) -> None:
        """Set fields of the default `Behavior`."""
        self._default = replace(self._default, **fields)

    def enqueue(self, **fields: Any) -> None:
        """Set fields of the `Behavior` of one request. Requests consume these in order."""
        Behavior(**fields)  # reject unknown fields now
        self._enqueued.append(fields)

    @property
    def bill(self) -> Decimal:
        """The cost of all accepted requests, in dollars."""
        return self._total.bill

    def stats(self) -> Json:
        """Return the fields of `Account` in total and by model, and the current and peak number of open calls."""
        return self._total.to_json() | {
            "models": {model: account.to_json() for model, account in self._by_model.copy().items()},
            "open": self._open_responses,
            "peak_open": self._peak_open_responses,
        }

    def behavior_for(self, body: Json, behavior: Behavior) -> Behavior:
        """Return the behavior for a request. Override this to reply according to the prompt."""
        return behavior

    async def generate(self, body: Json, behavior: Behavior) -> None:
        """Wait between billing a call and responding. It is cancelled if the client disconnects."""
        await asyncio.sleep(behavior.delay_seconds)

    async def pace(self, behavior: Behavior, number: int) -> None:
        """Wait before a stream's event with this number, from 0 on, or before a whole body."""
        if behavior.first_event_at is None:
            await asyncio.sleep(behavior.chunk_delay_seconds)
        else:
            await asyncio.sleep(behavior.first_event_at + number * behavior.chunk_delay_seconds - time.monotonic())

    async def _start(self) -> web.AppRunner:
        app = web.Application(client_max_size=32 * 2**20)
        app.add_routes([web.post(path, partial(self._handle_call, path)) for path in FORMATS])
        app.router.add_get("/{report:stats|requests}", self._handle_report)
        app.router.add_post("/{command:reset|configure|enqueue}", self._handle_command)
        runner = web.AppRunner(app, access_log=None, handler_cancellation=True, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, HOST, 0, backlog=1024).start()
        return runner

    async def _handle_report(self, request: web.Request) -> web.Response:
        return web.json_response(self.stats() if request.match_info["report"] == "stats" else list(self.requests))

    async def _handle_command(self, request: web.Request) -> web.Response:
        try:
            getattr(self, request.match_info["command"])(**json.loads(await request.read() or "{}"))
        except (TypeError, ValueError) as error:
            return _error(400, str(error))
        return web.json_response({})

    async def _handle_call(self, route: str, request: web.Request) -> web.StreamResponse:
        self._total.requests += 1
        render = FORMATS[route]
        try:
            body = await request.json()
            headers = {name.lower(): value for name, value in request.headers.items()}
            self.requests.append({"path": request.path, "headers": headers, "body": body})
            if model := request.match_info.get("model"):
                body = translate_gemini_request(model, body)
            fields = json.loads(request.headers.get(BEHAVIOR_HEADER, "{}"))
            behavior = replace(self._default, **fields | (self._enqueued.popleft() if self._enqueued else {}))
            behavior = self.behavior_for(body, behavior)
            reply = compose_reply(body, behavior, has_output=render is not embeddings)
        except (KeyError, TypeError, ValueError) as error:
            return _error(400, f"invalid request: {error!r}")
        if reply.model not in PRICES:
            return _error(404, f"model {reply.model!r} does not exist; use one of {', '.join(PRICES)}")

        self._by_model[reply.model].requests += 1
        if behavior.status:
            rejection: web.Response | None = _error(behavior.status, "injected error", behavior.retry_after)
        else:
            rejection = self._take_limits(reply.usage.total)
        for account in (self._total, self._by_model[reply.model]):
            if rejection is None:
                account.charge(reply.model, reply.usage)
            elif rejection.status == 429:
                account.rate_limited += 1

        if rejection is not None:
            await asyncio.sleep(behavior.delay_seconds)
            return rejection
        for payer in behavior.payers:
            self.bills[payer] += reply.usage.cost(reply.model)

        self._open_responses += 1
        self._peak_open_responses = max(self._peak_open_responses, self._open_responses)
        try:
            await self.generate(body, behavior)
            whole, events = render(body, reply)
            if body.get("stream"):
                return await _send_stream(request, [encode_event(event) for event in events], behavior, self.pace)
            return await _send_body(request, json.dumps(whole, ensure_ascii=False).encode(), behavior, self.pace)
        finally:
            self._open_responses -= 1

    def _take_limits(self, tokens: int) -> web.Response | None:
        """Take a request and its tokens, or return the 429 response."""
        takes = [
            (bucket, units) for bucket, units in ((self._request_bucket, 1), (self._token_bucket, tokens)) if bucket
        ]
        if wait_seconds := max((bucket.seconds_until(units) for bucket, units in takes), default=0):
            return _error(429, "rate limit reached", str(math.ceil(wait_seconds)))
        for bucket, units in takes:
            bucket.take(units)
        return None


def _error(status: int, message: str, retry_after: str | None = None) -> web.Response:
    kind = "rate_limit_error" if status == 429 else "api_error" if status >= 500 else "invalid_request_error"
    headers = {} if retry_after is None else {"Retry-After": retry_after}
    return web.json_response(
        {"type": "error", "error": {"type": kind, "message": message}}, status=status, headers=headers
    )


async def _send_body(request: web.Request, body: bytes, behavior: Behavior, pace: Pace) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": "application/json"})
    if behavior.gzip:
        body = zlib.compress(body, wbits=31)
    response.content_length = len(body)
    sent = body if behavior.cut_after is None else body[: len(body) // 2]
    return await _send(request, response, [sent], behavior, pace)


async def _send_stream(request: web.Request, events: list[bytes], behavior: Behavior, pace: Pace) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream; charset=utf-8"})
    if behavior.gzip:
        compressor = zlib.compressobj(wbits=31)
        events = [compressor.compress(event) + compressor.flush(zlib.Z_SYNC_FLUSH) for event in events]
        events[-1] += compressor.flush()
    return await _send(request, response, events[: behavior.cut_after], behavior, pace)


async def _send(
    request: web.Request, response: web.StreamResponse, chunks: list[bytes], behavior: Behavior, pace: Pace
) -> web.StreamResponse:
    if behavior.gzip:
        response.headers["Content-Encoding"] = "gzip"
    with contextlib.suppress(ConnectionError):  # the client left
        await response.prepare(request)
        for number, chunk in enumerate(chunks):
            await pace(behavior, number)
            step = behavior.split_bytes or len(chunk)
            for start in range(0, len(chunk), step):
                await response.write(chunk[start : start + step])
                if behavior.split_bytes:
                    await asyncio.sleep(_SPLIT_PAUSE_SECONDS)
        if behavior.cut_after is not None and request.transport is not None:
            request.transport.close()
    return response
