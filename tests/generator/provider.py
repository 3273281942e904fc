"""The outside world of the generated programs: a model provider that also receives their other effects."""

import asyncio
import json
import time
from concurrent.futures import Future
from dataclasses import dataclass, field, replace

from chaos.testbed.llm_provider import Provider
from chaos.testbed.llm_provider.asides import asides
from tests.generator.language.programs import mix

EVENTS_WITH_TEXT = 2  # the role, and one word


@dataclass
class Call:
    """One run of an effect, as the worker describes it in the header `x-call`."""

    request: str  # the name of the program
    kind: str
    tag: str
    key: str | None  # the idempotency key of a step, a child job or a `once` call
    worker: int  # the workers of a trial are numbered from 1
    start: int = 0  # the number of the handler's start in that worker, or 0 outside a durable job
    agent: str = ""  # the ID of the `agent` node to which the effect belongs
    owner: str | None = None  # the ID of that agent's job
    question: str | None = None  # the ID of the question that it announces
    takes: float | None = None  # the seconds for which its reply must be held, at least
    status: int | None = None  # of the provider's error
    open_streams: frozenset[str] = frozenset()  # the tags of those that its handler's start had yet to get in full
    began: float = field(default_factory=time.monotonic, repr=False, compare=False)
    released: Future = field(default_factory=Future, repr=False)


class GatedProvider(Provider):
    """Passes each call to `on_call`, and replies with the hash of its tag once it is released. Errors are not held."""

    def __init__(self, on_call):
        super().__init__()
        self.calls = []
        self._on_call = on_call

    def held(self):
        return [call for call in self.calls if not call.released.done()]

    def behavior_for(self, body, behavior):
        call = Call(**json.loads(self.requests[-1]["headers"]["x-call"]))
        number = str(len(self.calls))  # as the payer, it tells `generate` which call it has
        call.status = self._error_status(call)
        call.open_streams = self._open_streams(call)
        self._on_call(call)
        self.calls.append(call)
        delay = 0.1 if call.kind.endswith("-stream") else 0  # so that its check often overtakes it
        text = mix(call.tag)
        behavior = replace(behavior, text=text, message_fields=asides(text), chunk_delay_seconds=delay, payers=[number])
        if call.kind == "flaky-effect" and call.status:  # as a text, so that the error is held too
            return replace(behavior, text="down")
        return replace(behavior, status=call.status)

    def _open_streams(self, call):
        own = (each for each in self.calls if (each.worker, each.start) == (call.worker, call.start))
        latest = {each.tag: each for each in own if each.kind == "stream"}
        return frozenset(tag for tag, each in latest.items() if not each.released.done())

    def _error_status(self, call):
        if call.kind in ("flaky-effect", "flaky-model", "flaky-notify"):
            return None if any((each.request, each.tag) == (call.request, call.tag) for each in self.calls) else 503
        return {"failing-model": 400, "down-model": 503}.get(call.kind)

    async def generate(self, body, behavior):
        call = self.calls[int(behavior.payers[0])]
        if call.kind != "stream":
            await asyncio.shield(asyncio.wrap_future(call.released))

    async def pace(self, behavior, number):
        """Hold a plain stream after its text, which its readers then have although no record has it."""
        if number == EVENTS_WITH_TEXT:
            await asyncio.shield(asyncio.wrap_future(self.calls[int(behavior.payers[0])].released))
        await super().pace(behavior, number)
