"""Send the completions of one consumer, many in one request.

A completion is sent at once, unless the consumer has a completion or an admission from a backlog in flight. It then
waits for that response, for `HOLD_SECONDS` at most, and is sent with all that became ready in the meantime. One that
the cluster rejects is sent again by itself, so that it gets its own error and fails no other.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from runstate._core.runtime.loop import private_loop
from runstate._core.session.batch import array_body, prefix_length
from runstate._core.session.session import Space
from runstate._core.transport.encoding import encode_json, quote_segment
from runstate.errors import RunstateError, UnavailableError

HOLD_SECONDS = 0.2  # well within the shortest lease
REQUEST_BYTES = 130_000  # a node that is short of memory still accepts a completion of 128 KiB


@dataclass
class _Completion:
    message_id: str
    fields: Mapping[str, Any]
    encoded: bytes  # as an item of `complete-many`
    on_sent: Callable[[], object]
    response: asyncio.Future[Mapping[str, Any]]

    def resolve(self, outcome: Mapping[str, Any] | RunstateError) -> None:
        if self.response.done():  # the caller was cancelled
            return
        if isinstance(outcome, RunstateError):
            self.response.set_exception(outcome)
        else:
            self.response.set_result(outcome)


class Completions:
    """The completions that are ready to be sent to one pinned space."""

    def __init__(self, space: Space, intake_idle: asyncio.Event) -> None:
        """`intake_idle` is clear while an admission is in progress that the next one could follow at once."""
        self.space = space
        self._intake_idle = intake_idle
        self._ready: list[_Completion] = []
        self._sending = False

    async def send(
        self, message_id: str, fields: Mapping[str, Any], on_sent: Callable[[], object]
    ) -> Mapping[str, Any]:
        """Like `POST /messages/{messageId}/complete`. A request that `on_sent` triggers can join the same batch."""
        encoded = encode_json({"messageId": message_id, **fields})
        completion = _Completion(message_id, fields, encoded, on_sent, asyncio.get_running_loop().create_future())
        self._ready.append(completion)
        if not self._sending:
            self._sending = True
            private_loop().spawn(self._send_ready())
        return await completion.response

    async def _send_ready(self) -> None:
        loop = asyncio.get_running_loop()
        until = loop.time() + HOLD_SECONDS
        try:
            while self._ready:
                if not self._intake_idle.is_set():
                    timer = loop.call_at(until, self._intake_idle.set)
                    await self._intake_idle.wait()
                    timer.cancel()
                until = loop.time() + HOLD_SECONDS
                ready, self._ready = self._ready, []
                sending = private_loop().spawn(self._send_all(ready))  # first, so that it precedes the admission
                for completion in ready:
                    completion.on_sent()
                await asyncio.wait([sending], timeout=HOLD_SECONDS)
        finally:
            self._sending = False

    async def _send_all(self, completions: Sequence[_Completion]) -> None:
        try:
            pending, singles = completions, list[_Completion]()
            while len(pending) > 1:
                handled, rejected = await self._send_prefix(pending)
                pending, singles = pending[handled:], singles + rejected
            singles += pending
            if len(singles) == 1:  # without another task, so that it is sent in this iteration of the loop
                await self._send_one(singles[0])
            else:
                await asyncio.gather(*map(self._send_one, singles))
        finally:
            for completion in completions:
                completion.response.cancel()  # no caller waits forever if this task ends early

    async def _send_prefix(self, pending: Sequence[_Completion]) -> tuple[int, list[_Completion]]:
        """Send one request. Return the number of completions that it handled, and those of them that were rejected."""
        encoded = [completion.encoded for completion in pending]
        count = prefix_length(encoded, REQUEST_BYTES)
        body = array_body("messages", encoded[:count])
        try:
            reply = await self.space.request("POST", "/messages/complete-many", body, busy_until=0.0)  # singles wait
        except UnavailableError as error:
            for completion in pending:
                completion.resolve(copy.copy(error))
            return len(pending), []
        except RunstateError:
            return count, list(pending[:count])
        rejected = []
        for completion, result in zip(pending, reply.body["messages"], strict=False):
            if "errorCode" in result:
                rejected.append(completion)
            else:
                completion.resolve(result)
        return len(reply.body["messages"]), rejected

    async def _send_one(self, completion: _Completion) -> None:
        path = f"/messages/{quote_segment(completion.message_id)}/complete"
        try:
            completion.resolve((await self.space.request("POST", path, completion.fields)).body)
        except RunstateError as error:
            completion.resolve(error)
