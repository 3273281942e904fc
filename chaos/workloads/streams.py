"""Stream workload: a lead and its sub-agents stream model calls, and three readers must end with the histories' text.

Each response has a text of its own, so a reader's text shows which run of a call it is from. The provider cuts one
response of each lead. A fault rarely replaces a worker in the middle of a response, so one sub-agent acts like a frozen
worker: it loses its job without the SDK's knowledge, and keeps streaming while another delivery repeats the call.

Each response also has reasoning, and the lead's draft calls two tools. One tool and a step's call must stay hidden.
"""

import asyncio
import json
import math
from collections import Counter
from collections.abc import Iterator
from contextlib import aclosing, suppress
from typing import Any

import httpx2

import runstate
import runstate.llm
from chaos.testbed.llm_provider import BEHAVIOR_HEADER
from chaos.testbed.llm_provider.asides import CALL_ID, PRIVATE, SHOWN_TOOL, asides, reasoning_of, results
from chaos.workloads.evidence import Evidence
from chaos.workloads.queue import BACKOFF
from chaos.workloads.wakes import steps_of
from chaos.workloads.worker import EXPECTED_ERRORS, Worker
from runstate.durable.state.routines import ROUTINE

LEADS = "editors"
HELPERS = "writers"
STREAM: runstate.StreamContent = {"reasoning": True, "tools": [SHOWN_TOOL]}
PROMPTS = WHOLE, CUT, FROZEN = "whole", "cut", "frozen"  # a response begins with its prompt
WORDS = {WHOLE: 6, CUT: 10, FROZEN: 10, PRIVATE: 2}
CUT_EVENTS = 4
WORD_SECONDS = {WHOLE: 0.02, CUT: 0.1, FROZEN: 0.1, PRIVATE: 0.02}  # a reader must have time to see withdrawn text
ANSWER_SECONDS = 0.5  # the longest that a reader takes to answer; most leads are asleep by then
WAIT_SECONDS = 20.0  # for the job's result, and then for its readers


class _Agents:
    """The handlers of both queues."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        meter = runstate.llm.Meter("streams", runstate=worker.verbs)
        # The provider has no TLS, and loading the trust store is slow.
        self._http = meter.async_client(base_url=worker.provider.url, trust_env=False, verify=False, timeout=None)

    async def lead(self, name: str) -> dict[str, Any]:
        """Return what its readers must have besides the model calls. The status differs in each delivery."""
        with runstate.part("title") as write:
            write(name)
        status = f"{self._worker.unique()} is editing"
        with runstate.part("status") as write:
            write(status)
            delegating = self._worker.queues[HELPERS].agather([f"{WHOLE}-{name}", f"{FROZEN}-{name}"])
            screen = runstate.step(self._call_model, name="screen", stream=False)
            helpers, _, _ = await asyncio.gather(delegating, self._draft(), screen(PRIVATE))
            await runstate.aask(name, timeout=WAIT_SECONDS)  # its reader may have been killed
            await self._call_model(WHOLE, tool_result=name)
            write(", and has finished")
        return {"helpers": helpers, "parts": {"title": name, "status": f"{status}, and has finished"}}

    async def _draft(self) -> None:
        with suppress(httpx2.TransportError):
            await self._call_model(CUT)
        await self._call_model(WHOLE, has_tools=True)

    async def help(self, name: str) -> str:
        await self._call_model(FROZEN if name.startswith(FROZEN) and self._is_first(name) else WHOLE)
        context = runstate.context()
        assert context is not None
        assert context.job_id is not None
        return context.job_id

    def _is_first(self, name: str) -> bool:
        try:
            (self._worker.folder / HELPERS / name).touch(exist_ok=False)
        except FileExistsError:
            return False
        return True

    async def _call_model(self, prompt: str, *, has_tools: bool = False, tool_result: str = "") -> None:
        """Only a header shapes the response, so that all runs of a call have the same request."""
        response_id = self._worker.unique()
        text = " ".join(f"{prompt}/{response_id}/{number}" for number in range(WORDS[prompt]))
        behavior = {
            "text": text,
            "message_fields": asides(response_id, has_tools=has_tools),
            "tokens_per_chunk": 1,
            "chunk_delay_seconds": WORD_SECONDS[prompt],
            "cut_after": CUT_EVENTS if prompt == CUT else None,
        }
        messages = [{"role": "user", "content": "Go on."}, *(results(tool_result) if tool_result else ())]
        body = {"model": "gpt-4o", "messages": messages, "stream": True}
        # Without `close`, a paused worker could reuse a connection just as it expires.
        headers = {BEHAVIOR_HEADER: json.dumps(behavior), "connection": "close"}
        async with self._http.stream("POST", "/v1/chat/completions", json=body, headers=headers) as response:
            async for line in response.aiter_lines():
                if f"{FROZEN}/{response_id}/2" in line:
                    await self._give_up_delivery()

    async def _give_up_delivery(self) -> None:
        routine = ROUTINE.get()  # the public context has no token
        assert routine is not None
        delivery = routine.execution.job.delivery
        body = {"token": delivery.lease.body["token"], "delayMs": 0}
        with suppress(*EXPECTED_ERRORS):
            await self._worker.post(f"/messages/{delivery.message['id']}/postpone", body)


def declare_queues(worker: Worker) -> None:
    (worker.folder / HELPERS).mkdir(exist_ok=True)
    agents = _Agents(worker)
    options: dict[str, Any] = {"lease": "3s", "attempts": 100, "concurrency": 6, "backoff": BACKOFF}
    for name, handler in ((LEADS, agents.lead), (HELPERS, agents.help)):
        worker.queues[name] = worker.verbs.agent(name, handler, stream=STREAM, keep_history="1h", **options)


class _Reader:
    """Applies the pieces of a lead's stream, as a page would."""

    def __init__(self, worker: Worker, job: runstate.Job[Any], name: str) -> None:
        self._worker = worker
        self._job = job
        self._name = name
        self._cursor: str | None = None
        self._texts: dict[tuple[str, str, str], str] = {}  # by job, name or else kind, and part
        self._withdrawn: list[tuple[str, str]] = []
        self._connections = 0
        self.is_asked = asyncio.Event()
        self.question_id = ""

    async def read(self, *, resumes: bool = False) -> None:
        """Read to the end, and record the text. With `resumes`, reconnect after every few pieces."""
        has_ended = False
        while not has_ended:
            has_ended = await self._read_some(self._worker.rng.randint(1, 8) if resumes else math.inf)
        self._worker.record(
            "streams.read",
            task=self._job.id,
            reader=self._name,
            parts=[(job, label, text) for (job, label, _), text in self._texts.items() if text],
            withdrawn=self._withdrawn,
            connections=self._connections,
        )

    async def _read_some(self, count: float) -> bool:
        """Return whether the stream has ended before `count` pieces."""
        self._connections += 1
        async with aclosing(self._job.astream(after=self._cursor, reasoning=True, tools=True)) as pieces:
            async for piece in pieces:
                self._apply(piece)
                count -= 1
                if count == 0:
                    return False
        return True

    def _apply(self, piece: runstate.Piece) -> None:
        label = piece.name or piece.kind
        key = (piece.job_id, label, piece.part)
        if piece.reset:
            self._withdrawn.append((label, self._texts.pop(key, "")))
        self._texts[key] = self._texts.get(key, "") + piece.text
        self._cursor = piece.cursor
        if piece.kind == "question":
            self.question_id = piece.part
            self.is_asked.set()


async def _answer(worker: Worker, reader: _Reader) -> None:
    await reader.is_asked.wait()
    await asyncio.sleep(worker.rng.uniform(0, ANSWER_SECONDS))
    with suppress(runstate.ConflictError):  # it has timed out
        await (await worker.verbs.aquestion(reader.question_id)).aanswer("yes")


async def work(worker: Worker) -> None:
    job = await worker.queues[LEADS].asend(worker.unique())
    live = _Reader(worker, job, "live")
    readers = [live.read(), _Reader(worker, job, "resuming").read(resumes=True), _answer(worker, live)]
    tasks = [asyncio.create_task(reader) for reader in readers]
    try:
        await _record_histories(worker, job, await job.aresult(timeout=2 * WAIT_SECONDS))
        tasks.append(asyncio.create_task(_Reader(worker, job, "late").read()))
        done, pending = await asyncio.wait(tasks, timeout=WAIT_SECONDS)
        for task in done:
            task.result()
        if pending:
            raise runstate.TimeoutError(f"a reader of {job.id} has not ended")
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _record_histories(worker: Worker, lead: runstate.Job[Any], result: dict[str, Any]) -> None:
    parts = [(lead.id, name, text) for name, text in result["parts"].items()]
    jobs = [lead, *map(worker.queues[HELPERS].job, result["helpers"])]
    histories = await asyncio.gather(*(job.asteps(content=True) for job in jobs))
    for job, steps in zip(jobs, histories, strict=True):
        for step in steps:
            if step.kind == "model" and step.state == "succeeded" and step.content is not None:
                parts += [(job.id, *part) for part in _parts_of(step.content, result["parts"]["title"])]
    worker.record("streams.recorded", task=lead.id, parts=parts)


def _parts_of(reply: runstate.StepContent, tool_result: str) -> Iterator[tuple[str, str]]:
    text = reply.text or ""
    if text.startswith(PRIVATE):
        return
    response_id = text.split("/")[1]
    yield "model", text
    yield "reasoning", reasoning_of(response_id)
    if reply.tool_calls:
        for fields in ({"arguments": response_id}, {"result": tool_result}):
            yield SHOWN_TOOL, json.dumps({"id": CALL_ID, **fields}, separators=(",", ":"))


# ---------------------------------------------------------------------- checker


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each reader has exactly the finished calls and the last named parts, and that no replay resent one."""
    recorded = {fact["task"]: Counter(map(tuple, fact["parts"])) for fact in evidence.of("streams.recorded")}
    for fact in evidence.of("streams.read"):
        if fact["task"] not in recorded:
            continue
        reader = f"the {fact['reader']} reader of {fact['task']}"
        found = Counter(map(tuple, fact["parts"]))
        if extra := found - recorded[fact["task"]]:
            yield f"{reader} has text that the histories lack: {list(extra)}"
        if missing := recorded[fact["task"]] - found:
            yield f"{reader} lacks text that the histories have: {list(missing)}"
        if any(label == "title" for label, _ in fact["withdrawn"]):
            yield f"{reader} got a reset of a part that never changes"
        if any(PRIVATE in text for _, text in fact["withdrawn"]):
            yield f"{reader} had hidden text for a while"


def check_coverage(evidence: Evidence) -> Iterator[str]:
    """Check that the compared readers resumed and saw text withdrawn for each reason, and that a lead was woken."""
    steps = steps_of(evidence, "streams.recorded")
    reads = [fact for fact in evidence.of("streams.read") if fact["task"] in steps]
    if not any(fact["reader"] == "late" for fact in reads):
        yield "no reader began after its job's end"
    if not any(fact["connections"] > 1 for fact in reads):
        yield "no reader resumed from a cursor"
    withdrawn = {text.partition("/")[0] for fact in reads for _, text in fact["withdrawn"]}
    for prompt, what in ((CUT, "a response that the provider cut"), (FROZEN, "a replaced delivery")):
        if prompt not in withdrawn:
            yield f"no reader had to discard the text of {what}"
    if not any("slept question.answered woken" in found for found in steps.values()):
        yield "no lead was woken"
