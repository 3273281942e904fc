"""Put what a program has chosen of one live model call into its job's stream."""

from __future__ import annotations

from collections.abc import Callable

from runstate.durable.state.routines import Routine
from runstate.llm.formats.fields import Json
from runstate.llm.formats.summaries import Summary, reasoning_in, results_backwards
from runstate.llm.usage import Api
from runstate.streams.job_streams import JobStream, hash_text
from runstate.streams.parts import Part, show_results


class StreamedCall:
    """One call, from its request to its record.

    A call that asks its provider for no stream may be a guardrail's or a router's. It shows only the tools that the
    program has named, and its text is withheld unless that becomes the job's result.

    Attributes:
        summary: That of the response.
        on_event: Takes the events of the response. What is not chosen is not even looked for.
    """

    def __init__(self, routine: Routine, stream: JobStream, api: Api, *, asks_for_stream: bool) -> None:
        self._lock = routine.execution.store.lock
        self._stream = stream
        self._api = api
        self._parts = stream.new_call(routine.name, routine.number)
        self._reasoning: Part | None = None  # until text follows it
        self._has_reasoning = False
        self._choice = stream.choice if asks_for_stream or stream.shows_every_call else stream.choice.only_tools()
        self.summary = Summary(api, self._parts.add("model") if self._choice.text else None)
        self.on_event: Callable[[Json], None] = self._add if self._choice.reasoning else self.summary.add

    def begin(self, body: Json) -> None:
        """Note that the request is being sent, and show the results of tools that it has."""
        with self._lock:
            self._stream.begin_call(self._parts)
            if self._stream.choice.tools and (tools := self._stream.tools()):
                show_results(tools, results_backwards(body))

    def end(self, *, failed: bool, is_cut_off: bool) -> str | None:
        """Return the key that the call's record must name, or None if nothing of the call may stay."""
        with self._lock:
            if failed and not (is_cut_off and self._stream.keep_cut_off(self._parts)):
                return None
            if self._choice.tools and not failed:
                self._show_tools()
            return self._parts.id.key if self._stream.end_call(self._parts) else None

    def withheld_fields(self) -> dict[str, str]:
        """Return the field of the call's record by which the job's result can be recognized as its withheld text."""
        is_withheld = self._stream.choice.text and not self._choice.text and self.summary.text.strip()
        return {"withheldText": hash_text(self.summary.text)} if is_withheld else {}

    def withdraw(self) -> None:
        self._parts.clear()

    def _add(self, event: Json) -> None:
        if text := reasoning_in(self._api, event, is_first=not self._has_reasoning):
            self._has_reasoning = True
            self._reasoning = self._reasoning or self._parts.add("reasoning")
            self._reasoning.write(text)
        self.summary.add(event)
        if self._reasoning is not None and self.summary.has_text and not text:
            self._reasoning.end()
            self._reasoning = None

    def _show_tools(self) -> None:
        """A call appears only when its response is complete, because its arguments may be cut off until then."""
        used_ids = {tool.id for tool in self._stream.tools()}
        for call, hosted in self.summary.tool_calls():
            if self._choice.shows_tool(call.name):
                tool = self._parts.add_tool(call, used_ids)
                used_ids.add(tool.id)
                if hosted is not None:  # its result is no message of the program's, and may be encrypted
                    tool.show(hosted.text, is_error=hosted.is_error)
