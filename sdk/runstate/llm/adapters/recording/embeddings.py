"""Send or replay a request for embeddings inside a step of a durable job."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from runstate._core.runtime import tracing
from runstate._core.runtime.checking import refuse_in_check
from runstate._core.runtime.reporting import report_once
from runstate.durable.history.rules import HANDLER
from runstate.durable.state.routines import Routine, keeping_busy, outside_history
from runstate.llm.adapters.bodies import with_body
from runstate.llm.adapters.recording.recorded_form import Identity, recorded_headers, secrets_of
from runstate.llm.adapters.recording.replay import Exchange
from runstate.llm.refusals import before_sending


def is_step_embedding(routine: Routine, identity: Identity) -> bool:
    """Return whether a call is for embeddings in a step, unless the history has it as a model call."""
    if routine.number == HANDLER or not identity.api.endswith("embeddings"):
        return False
    with routine.execution.store.lock:
        return not routine.replay.would_match(identity.request)


class EmbeddingCall:
    """One such call, through httpx2 or httpx."""

    def __init__(
        self, routine: Routine, http: Any, identity: Identity, prepare: Callable[[], Exchange], *, blocking: bool
    ) -> None:
        self._routine = routine
        self._http = http
        self._hash = identity.request
        self._prepare = prepare
        self._blocking = blocking

    async def run(self) -> Any:
        """Return the recorded response, or else send the request."""
        kept = self._routine.embeddings.take(self._hash)
        tracing.note_model_call(is_replayed=kept is not None)
        if kept is not None:
            body = self._http.ByteStream(kept["content"].encode("latin-1"))
            return self._http.Response(kept["status"], headers=kept["headers"], stream=body)
        refuse_in_check("requests embeddings that have no record")
        self._warn_if_repeated()
        with keeping_busy("a request for embeddings"), outside_history():  # the request may reach another meter
            return await self._send()

    async def _send(self) -> Any:
        with before_sending():
            exchange = self._prepare()
        response = await exchange.send()
        if not response.is_success:
            return response
        try:
            content = response.read() if self._blocking else await response.aread()
        finally:
            response.close() if self._blocking else await response.aclose()
        self._routine.embeddings.keep(
            {
                "request": self._hash,
                "status": response.status_code,
                "headers": recorded_headers(response.headers, secrets_of(exchange.request)),
                "content": content.decode("latin-1"),
            }
        )
        return with_body(self._http, exchange.request, response, self._http.ByteStream(content))

    def _warn_if_repeated(self) -> None:
        delivery = self._routine.execution.job.delivery
        with self._routine.execution.store.lock:
            is_repeated = self._routine.replay.awaited is not None
        if is_repeated:
            report_once(
                f"job {delivery.message['taskId']} pays again for embeddings, because their step is unfinished and the "
                "history does not have them. Give them a step of their own.",
                ("repeated embeddings", delivery.queue_id),
            )
