"""Send a recorded call only if the history has room for its response, which would otherwise be paid for and lost.

A request for embeddings shows the size of its response. Any other call is taken to need as much as the largest
response of its model so far, which covers images and audio too.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from runstate._core.runtime.signals import Flag
from runstate._core.runtime.threads import in_a_loop
from runstate.durable.engine.calls import DurableCall
from runstate.durable.history.rules import Record
from runstate.durable.state.routines import Execution
from runstate.errors import NonRetryableError
from runstate.llm.formats.embeddings import count_numbers
from runstate.llm.formats.fields import Json, text_at
from runstate.llm.usage import Api

RESPONSE_BYTES_MIN = 256 << 10  # about 100,000 tokens, or 10,000 streamed ones
_BYTES_PER_NUMBER = 14  # in a history, which compresses its 17 digits
_BYTES_PER_BASE64_NUMBER = 6


@dataclass
class _Sizes:
    """The sizes of one attempt's responses. The store's lock guards them."""

    largest: dict[tuple[str, str], int] = field(default_factory=dict)  # by path and model
    expected: dict[Flag, int] = field(default_factory=dict)  # of the embeddings in flight, by the flag of their end


_sizes = WeakKeyDictionary[Execution, _Sizes]()


class Room:
    """The room for one response."""

    def __init__(self, call: DurableCall, api: Api, path: str, body: Json) -> None:
        self._call = call
        self._sizes = _sizes.setdefault(call.execution, _Sizes())
        self._key = (path, text_at(body, "model"))
        self._vector_bytes = 0
        if api.endswith("embeddings"):
            is_base64 = body.get("encoding_format") == "base64"
            self._vector_bytes = count_numbers(body) * (_BYTES_PER_BASE64_NUMBER if is_base64 else _BYTES_PER_NUMBER)

    def note(self, record: Record) -> None:
        """Note the size of the response, whether live or replayed."""
        with self._call.store.lock:
            self._sizes.largest[self._key] = max(self._sizes.largest.get(self._key, 0), record.size)

    @asynccontextmanager
    async def reserved(self) -> AsyncIterator[None]:
        """Surround a live call. Raises Interrupted, and fails the job, if its response may not fit."""
        call = self._call
        ended = Flag()
        while (ahead := self._reserve(ended)) is not None:
            await call.wait(ahead)
            if call.execution.job.has_ended:
                raise call.interrupt()
        try:
            yield
        finally:
            with call.store.lock:
                self._sizes.expected.pop(ended, None)
            ended.set()

    def _reserve(self, ended: Flag) -> Flag | None:
        """Take the room, or return the end of a call in flight, whose response may be smaller than expected."""
        store = self._call.store
        expected = self._sizes.expected
        with store.lock:
            size = self._vector_bytes or max(RESPONSE_BYTES_MIN, self._sizes.largest.get(self._key, 0))
            if store.has_room(size + sum(expected.values())):
                if self._vector_bytes:
                    expected[ended] = size
                return None
            if store.has_room(size):  # a call that blocks their event loop cannot wait for the others
                return None if self._call.blocking and in_a_loop() else next(reversed(expected))
            need = f"the response to a model call can take {size} more, so that call was not sent"
            error = _vectors_error(size) if self._vector_bytes else store.full_error(need)
        raise self._call.interrupt(error)


def _vectors_error(size: int) -> NonRetryableError:
    return NonRetryableError(
        f"a request for embeddings was not sent, because its response can take {size} bytes, which do not fit into the "
        "rest of the job's history of 16 MiB. Move it into a @runstate.step that stores the vectors and returns their "
        "IDs. A history does not keep the embeddings of a step."
    )
