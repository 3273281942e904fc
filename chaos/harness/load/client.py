"""An HTTP client that fails over between nodes and records every request.

Reads and requests with an idempotency key are retried on the next node until one responds. A request without a key is
retried only if connecting failed, because nothing was sent. Each request in flight has its own connection, so killing a
node affects only the requests sent to it.
"""

import asyncio
import os
import random
import time
import uuid
from collections.abc import Sequence
from typing import Any

import aiohttp

from chaos.harness.load.record import Request, encode_line

# A node without a leader holds a request for up to 8 s.
ATTEMPT_SECONDS = 12.0
REQUEST_SECONDS = 45.0
_PAUSE_SECONDS = 0.05
# The probability of switching nodes without a failure, so that every node keeps receiving traffic.
_SWITCH_PROBABILITY = 0.05


class RetriesExhaustedError(Exception):
    """A read or a request with an idempotency key got no response within REQUEST_SECONDS."""


class Client:
    def __init__(
        self,
        name: str,
        session: aiohttp.ClientSession,
        urls: Sequence[str],
        space_id: str,
        records: int,
        rng: random.Random,
    ) -> None:
        """`records` is a file descriptor that is open for appending."""
        self.name = name
        self.rng = rng
        self.cursor = ""  # position in the event stream
        self._session = session
        self._urls = list(urls)
        self._base = f"/v1/spaces/{space_id}"
        self._records = records
        self._preferred = rng.randrange(len(urls))

    async def request(
        self,
        kind: str,
        method: str,
        path: str,
        body: dict[str, Any] | None = None,
        *,
        keyed: bool = True,
        elsewhere: bool = False,
    ) -> Request:
        """Send a request, retry it if that is safe, and record it.

        With `keyed`, a write carries an idempotency key. With `elsewhere`, the request goes to a node other than the
        preferred one. Raises RetriesExhaustedError if the cluster stays unavailable.
        """
        key = uuid.UUID(int=self.rng.getrandbits(128)).hex if keyed and method != "GET" else None
        if self.rng.random() < _SWITCH_PROBABILITY:
            self._preferred = self.rng.randrange(len(self._urls))
        place = self._preferred + (self.rng.randrange(1, len(self._urls)) if elsewhere and len(self._urls) > 1 else 0)
        began_ns = time.monotonic_ns()
        faults: list[str] = []
        result: dict[str, Any] = {}
        while not result:
            url = self._urls[place % len(self._urls)]
            try:
                result = await self._attempt(url, method, path, body, key)
            except (aiohttp.ClientError, TimeoutError) as error:
                faults.append(f"{url}: {error!r}")
                if not (key or method == "GET" or isinstance(error, aiohttp.ClientConnectorError)):
                    break
            else:
                if result["status"] == 503 and (key or method == "GET"):
                    faults.append(f"{url}: {result['reply']}")
                    result = {}
            if not result:
                place += 1
                if time.monotonic_ns() - began_ns > REQUEST_SECONDS * 1e9:
                    raise RetriesExhaustedError(f"{method} {path}: {faults[-3:]}")
                await asyncio.sleep(_PAUSE_SECONDS)
        if not elsewhere:
            self._preferred = place % len(self._urls)
        request = Request(
            client=self.name,
            kind=kind,
            url=url,
            method=method,
            path=path,
            body=body,
            key=key,
            began_ns=began_ns,
            ended_ns=time.monotonic_ns(),
            faults=faults,
            **result,
        )
        os.write(self._records, encode_line(request))
        return request

    async def _attempt(
        self, url: str, method: str, path: str, body: dict[str, Any] | None, key: str | None
    ) -> dict[str, Any]:
        headers = {} if key is None else {"Idempotency-Key": key}
        async with self._session.request(method, f"{url}{self._base}{path}", json=body, headers=headers) as response:
            reply = {} if response.status == 204 else await response.json()
            index, _, position = response.headers.get("X-Raft-Index", "0").partition("/")
            return {
                "status": response.status,
                "reply": reply,
                "index": int(index),
                "position": int(position or 0),
                "replayed": response.headers.get("Idempotency-Replayed") == "true",
            }
