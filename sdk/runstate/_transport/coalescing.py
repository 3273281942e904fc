"""Changes that are sent in the same moment go in one request, each decided and answered by itself.

Whoever comes first waits for one turn of the loop, which is microseconds, and takes along all who came meanwhile. One
that stays alone goes as it would have gone. This is about one attempt: when a request for many fails, each of them
learns what it would have learnt alone, and repeats alone, under its own key and within its own time. Who is cancelled
leaves, and the others go on. A server that does not know such requests gets one of them.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from typing import Any

from multidict import CIMultiDict

from runstate._transport.http import HttpClient, NoResponse, NotSent, Response

GROUP_SIZE_MAX = 32  # that go together: all of them are answered when the last one is decided
LARGE_BYTES = 8_192  # one that is larger saves little and holds up the others

_SPACES = "/v1/spaces/"


class _Group:
    """Those that go together: what each asks, and where its answer comes; None is to go alone."""

    def __init__(self) -> None:
        self.members: list[tuple[bytes, asyncio.Future[Response | None]]] = []
        self.task: asyncio.Task[None] | None = None

    def join(self, operation: bytes) -> asyncio.Future[Response | None]:
        answer: asyncio.Future[Response | None] = asyncio.get_running_loop().create_future()
        self.members.append((operation, answer))
        return answer

    def cancel_if_abandoned(self) -> None:
        """Somebody was cancelled. When all were, the request is too, by which the server sees that they are gone."""
        if self.task is not None and all(answer.cancelled() for _, answer in self.members):
            self.task.cancel()


class Coalescer:
    """Of one client, over its connections. For the private loop alone."""

    def __init__(self, wire: HttpClient, headers: Mapping[str, str]) -> None:
        """headers: of a request for many."""
        self._http = wire
        self._headers = headers
        self._open: dict[tuple[str, str, float], _Group] = {}  # by node, space and patience
        self._supported = True  # to the server

    async def send(
        self,
        method: str,
        url: str,
        target: str,
        headers: Mapping[str, str],
        data: bytes | None,
        within_seconds: float,
    ) -> Response:
        """As `Wire.send`. headers: with an idempotency key."""
        time = asyncio.get_running_loop().time
        until = time() + within_seconds
        space, _, rest = target.removeprefix(_SPACES).partition("/")
        if (
            self._supported
            and target.startswith(_SPACES)
            and rest not in {"", "batch"}
            and len(data or b"") < LARGE_BYTES
        ):
            about = {"method": method, "path": target, "idempotencyKey": headers["Idempotency-Key"]}
            body = b"" if data is None else b',"body":' + data
            answer = await self._send_grouped(
                (url, space, within_seconds), json.dumps(about).encode()[:-1] + body + b"}"
            )
            if answer is not None:
                return answer
            within_seconds = max(until - time(), 0.05)
        return await self._http.send(method, url, target, headers, data, within_seconds)

    async def _send_grouped(self, where: tuple[str, str, float], operation: bytes) -> Response | None:
        """None when it is to go alone."""
        group = self._open.get(where)
        if group is not None:
            answer = group.join(operation)
            if len(group.members) == GROUP_SIZE_MAX:
                del self._open[where]
        else:
            group = self._open[where] = _Group()
            answer = group.join(operation)
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError:
                answer.cancel()
                raise
            finally:
                if self._open.get(where) is group:
                    del self._open[where]
                if len(group.members) > 1:
                    group.task = asyncio.get_running_loop().create_task(self._send(*where, group))
            if group.task is None:
                return None
        try:
            return await answer
        except asyncio.CancelledError:
            group.cancel_if_abandoned()
            raise

    async def _send(self, url: str, space: str, within_seconds: float, group: _Group) -> None:
        """Give each its answer, or what kept the request from one."""
        asking = [member for member in group.members if not member[1].done()]  # the others were cancelled
        body = b'{"operations":[' + b",".join(operation for operation, _ in asking) + b"]}"
        failure: NotSent | NoResponse = NoResponse("the client was closed")
        try:
            whole = await self._http.send("POST", url, f"{_SPACES}{space}/batch", self._headers, body, within_seconds)
            for (_, answer), found in zip(asking, self._split(whole, len(asking)), strict=True):
                if not answer.done():
                    answer.set_result(found)
        except (NotSent, NoResponse) as error:
            failure = error
        finally:
            for _, answer in asking:
                if not answer.done():
                    answer.set_exception(type(failure)(str(failure)))

    def _split(self, whole: Response, number: int) -> Sequence[Response | None]:
        if whole.status >= 500:
            return [whole] * number  # nobody knows what became of any
        if whole.status in {404, 405}:
            self._supported = False
        if whole.status != 200:
            return [None] * number  # refused as a whole: nothing was done
        assert isinstance(whole.body, bytes)
        try:
            results = json.loads(whole.body)["results"]
            if len(results) != number:
                raise ValueError("another number of results")
            return [_member_response(whole, result) for result in results]
        except (ValueError, LookupError, TypeError) as error:
            raise NoResponse(f"an answer that cannot be read: {whole.body[:80]!r}") from error


def _member_response(whole: Response, result: Mapping[str, Any]) -> Response | None:
    """As if it had been asked alone. None for what the server takes only alone, or not at all."""
    if result["status"] == 400:
        return None
    headers = whole.headers
    if "retryAfter" in result:
        headers = CIMultiDict(headers)
        headers["Retry-After"] = str(result["retryAfter"])
    return Response(result["status"], headers, result["body"])
