"""Find the size of a response that a resumed job continues, if only its history has that response."""

from __future__ import annotations

from runstate.durable.state.routines import Routine
from runstate.llm.formats.fields import Json, text_at
from runstate.llm.readers import reader_for
from runstate.llm.stored_context import context_tokens, remember_context
from runstate.llm.usage import Api


def recall_context(routine: Routine, api: Api, body: Json) -> None:
    """Read the recorded response that a request names. A replay does not, because it continues few of them."""
    reference = (
        text_at(body, "previous_response_id")
        or text_at(body, "previous_interaction_id")
        or text_at(body, "thread", "previous_message_id")
    )
    if not reference or context_tokens(reference) is not None:
        return
    store = routine.execution.store
    with store.lock:
        records = store.history.records_in(routine.number)
    for record in records:
        if record.kind == "model" and reference in (content := record.body.get("content", "")):
            reader = reader_for(api, "", streams=not content.lstrip().startswith("{"), hide_usage=False)
            reader.feed(content.encode("latin-1"))
            reader.finish()
            if (usage := reader.outcome.usage) is not None and usage.reference == reference:
                remember_context(usage.total())
                return
