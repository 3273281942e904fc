"""Durable jobs that one worker parks and another resumes: `program.py sync|async park|resume`.

Later SDKs run a stored copy of this file, so it uses only the public API. It reads the IDs of the parked jobs from
standard input, and prints `REPORT`. The handlers are written once, as coroutines. With `sync` they never suspend, and
the SDK gets plain functions.
"""

import asyncio
import base64
import functools
import hashlib
import inspect
import json
import os
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import httpx2

import runstate

BLOCKING, PHASE = sys.argv[1] == "sync", sys.argv[2]
CALLS = json.loads(Path(__file__).with_name("calls.json").read_text())
TIMEOUT_SECONDS = 30
REPORT = {
    "jobs": {},  # their IDs
    "saw": {},  # what the calls before the pause returned
    "keys": {},  # of the steps in progress
    "effects": [],  # the requests that reached the provider, and the steps and child jobs that ran
    "results": {},
}
STOPPED, CHILD_IDS = set(), {}

# ---------------------------------------------------------------------- both kinds of handler


def run_blocking(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as done:
        return done.value
    raise AssertionError("a blocking call was suspended")


def native(function):
    """Return a coroutine function as the kind of function that this worker uses."""
    return functools.wraps(function)(lambda *a, **k: run_blocking(function(*a, **k))) if BLOCKING else function


async def call(sync, asynchronous, *args, **kwargs):
    value = (sync if BLOCKING else asynchronous)(*args, **kwargs)
    return await value if inspect.isawaitable(value) else value


def step(**options):
    def decorate(function):
        made = runstate.step(native(function), **options)
        return functools.partial(call, made, made)

    return decorate


def queue(name, **options):
    options = {"concurrency": 20, "backoff": 0, **options}
    return lambda function: client.queue(name, native(function), **options)


async def together(*coroutines):
    if not BLOCKING:
        return await asyncio.gather(*coroutines)
    with ThreadPoolExecutor() as pool:
        return [each.result() for each in [pool.submit(copy_context().run, run_blocking, each) for each in coroutines]]


sleep = functools.partial(call, time.sleep, asyncio.sleep)
receive = functools.partial(call, runstate.receive, runstate.areceive)

# ---------------------------------------------------------------------- the world


def effect(label):
    """Note that something ran. The result shows which worker ran it."""
    REPORT["effects"].append(label)
    return f"{label} ({PHASE})"


async def stop(name):
    """Stay here until the first worker dies."""
    STOPPED.add(name)
    while PHASE == "park":
        await sleep(60)


class Broken(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    def __iter__(self):
        yield b'data: {"choices": [{"delta": {"content": "Half"}}]}\n\n'
        raise httpx2.ReadError("reset")

    async def __aiter__(self):
        for chunk in self:
            yield chunk


def provide(request):
    label = request.headers["label"]
    text = effect(label)
    for each in CALLS["same"] + CALLS["edited"]:
        if each["label"] == label:
            content = each["content"].encode("latin-1")
            return httpx2.Response(200, headers={"content-type": each["type"]}, stream=httpx2.ByteStream(content))
    if label == "no connection":
        raise httpx2.ConnectError("refused")
    if label == "broken stream":
        return httpx2.Response(200, headers={"content-type": "text/event-stream"}, stream=Broken())
    if label.startswith("status"):
        return httpx2.Response(int(label[-3:]), headers={"x-should-retry": "false"}, json={"error": {"message": text}})
    usage = {"prompt_tokens": 1000, "completion_tokens": 10}
    return httpx2.Response(200, json={"choices": [{"message": {"content": text}}], "usage": usage})


client = runstate.Runstate(run="released")
meter = runstate.llm.Meter("llm", rpm=100_000, runstate=client)
http = (meter.client if BLOCKING else meter.async_client)(transport=httpx2.MockTransport(provide))


async def post(label, path, body):
    """Return all that the caller sees of a model call."""
    headers, seen, content = {"label": label, "content-type": "application/json"}, [], b""
    request = http.build_request("POST", f"http://provider.test{path}", content=body, headers=headers)
    try:
        response = await call(http.send, http.send, request, stream=True)
        seen += [response.status_code, response.headers["content-type"], response.headers.get("x-should-retry")]
        if BLOCKING:
            for chunk in response.iter_bytes():
                content += chunk
        else:
            async for chunk in response.aiter_bytes():
                content += chunk
    except httpx2.TransportError as error:
        seen.append(repr(error))
    return [*seen, content.decode("latin-1")]


async def ask(label, **fields):
    body = {"model": "gpt-4o", "messages": [{"role": "user", "content": label}], **fields}
    return await post(label, "/v1/chat/completions", json.dumps(body))


@step()
async def act(label):
    return effect(label)


@dataclass
class Refund:
    order: int
    amount: Decimal
    note: str


class Declined(Exception):
    def __init__(self, message, code):
        super().__init__(message)
        self.code = code


@queue("refunds", attempts=3, non_retryable=[Declined])
async def refunds(order: int) -> Refund:
    CHILD_IDS[order] = runstate.context().job_id
    if order == 99:
        await stop("child")
    note = effect(f"child {order}")
    if order == 0:
        raise Declined(note, 51)
    return Refund(order, Decimal("0.0004"), note)


@queue("inbox", durable=True)
async def inbox(_):
    return [await receive("note"), await receive("note")]


# ---------------------------------------------------------------------- what the jobs do before they pause


async def listed_calls(name):
    return {each["label"]: await post(each["label"], each["path"], each["requests"][PHASE]) for each in CALLS[name]}


async def failed_calls():
    labels = ("no connection", "status 400", "status 529", "fallback")
    return [await ask("broken stream", stream=True), *[await ask(label) for label in labels]]


async def arguments_and_results():
    @step()
    async def refund(order: int, details: dict, reason: str = "damaged") -> Refund:
        return Refund(order, details["amount"], effect("typed"))

    @step(name="lookup", key=lambda order, _: f"order {order}")
    async def keyed(order, _):
        return effect("keyed")

    @step(ignore=["db"])
    async def read(db, *pages, **filters):
        effect("ignoring")

    details = {"amount": Decimal("0.0004"), "to": "Zoë 😀", "items": [1.0, 1e-7, None, True]}
    return [
        repr(await refund(2**63, details, reason="damaged")),
        await keyed(17, PHASE),
        await read(PHASE, 1, 2, state="open"),
        await act("twice"),
        await act("twice"),
    ]


async def failed_steps():
    errors = {
        "own": Declined("declined", 51),
        "file": FileNotFoundError(2, "No such file", "/reports/17"),
        "sdk": runstate.NonRetryableError("never"),
    }

    @step()
    async def fail(kind):
        effect(f"failure {kind}")
        raise errors[kind]

    @step(attempts=2, backoff=0)
    async def flaky():
        reply = await ask("discarded reply")
        if REPORT["effects"].count("discarded reply") == 1:
            raise ValueError("a bad reply")
        return reply

    seen = [await flaky()]
    for kind in errors:
        try:
            await fail(kind)
        except Exception as error:
            seen.append([type(error).__name__, str(error), getattr(error, "code", None)])
    return seen


async def nested_and_parallel_steps():
    @step()
    async def research(topic):
        return [await ask(f"research {topic}"), await together(act(f"search {topic}"), act(f"read {topic}"))]

    async def branch(topic):
        return [await research(topic), await ask(f"review {topic}"), await act(f"publish {topic}")]

    return await together(branch("rivers"), branch("lakes"))


async def large_or_abandoned_step():
    """Only an async caller can abandon a step. The other worker stores the large result, which both read alike."""

    @step()
    async def download():
        effect("download")
        return base64.b64encode(random.randbytes(46_000)).decode()  # two parts, even when compressed

    @step()
    async def slow():
        await abandoned.wait()
        return effect("slow")

    if BLOCKING:
        return hashlib.sha256((await download()).encode()).hexdigest()
    abandoned = asyncio.Event()
    try:
        return await asyncio.wait_for(slow(), 0.5)
    except TimeoutError:
        abandoned.set()
        await sleep(0.1)  # so that the outcome comes before the next start, and only its delay keeps this branch
        return "timed out"


async def children():
    job = await call(inbox.send, inbox.asend, "mail")
    await call(job.send, job.asend, "note", {"order": 2**63})
    await call(job.send, job.asend, "note", "bye", key="last")
    done, failed = await call(refunds.gather, refunds.agather, [2, 0], return_exceptions=True)
    return [
        [job.id, await call(job.result, job.aresult)],
        repr(await call(refunds, refunds.acall, 1)),
        repr(done),
        [type(failed).__name__, failed.input, failed.job.id, str(failed)],
    ]


async def messages():
    return [await receive("chat"), await receive("other", timeout=0), await receive("chat", timeout="3d")]


async def nothing():
    return None


BEFORE = {
    "same requests": functools.partial(listed_calls, "same"),
    "edited requests": functools.partial(listed_calls, "edited"),
    "failed calls": failed_calls,
    "arguments and results": arguments_and_results,
    "failed steps": failed_steps,
    "nested and parallel steps": nested_and_parallel_steps,
    "large or abandoned step": large_or_abandoned_step,
    "children": children,
    "messages": messages,
    "deadline": nothing,
    "gather": nothing,
}

# ---------------------------------------------------------------------- the pause


async def pause(name):
    if name == "messages":  # the last message on `chat` was sent before the pause
        return [await receive("approval", timeout="3d"), await receive("chat")]
    if name == "deadline":  # which passes between the workers
        return await receive("approval", timeout="10m")
    if name == "gather":  # whose first child has finished
        return repr(await call(refunds.gather, refunds.agather, [3, 99]))
    return await stop(name)


@step()
async def in_progress(name):
    REPORT["keys"][name] = runstate.context().key
    REPORT["saw"][f"{name}, in the step"] = [await act(f"{name}: reserve"), await ask(f"{name}: confirm")]
    return [await pause(name), await act(f"{name}: notify")]


@queue("jobs", durable=True, attempts=3, replay_timeout=10)  # with 2, the resumed jobs would run one at a time
async def jobs(name):
    REPORT["saw"][name] = await BEFORE[name]()
    return [await in_progress(name), await ask(f"{name}: sum up")]


def is_parked(sent):
    waiting = {name for name in ("messages", "deadline") if sent[name].status().state == "delayed"}
    if 3 in CHILD_IDS and refunds.job(CHILD_IDS[3]).status().state == "succeeded":
        waiting.add("gather")
    return STOPPED | waiting == {*BEFORE, "child"}


def park():
    sent = {name: jobs.send(name) for name in BEFORE}
    REPORT["jobs"] = {name: job.id for name, job in sent.items()}
    for data in ({"text": "Zoë 😀", "order": 2**63}, "second", "unread"):
        sent["messages"].send("chat", data)
    threading.Thread(target=client.serve, daemon=True).start()
    until = time.monotonic() + TIMEOUT_SECONDS
    while not is_parked(sent):
        assert time.monotonic() < until, f"only these have stopped: {STOPPED}"
        time.sleep(0.05)


def resume():
    REPORT["jobs"] = json.load(sys.stdin)
    jobs.job(REPORT["jobs"]["messages"]).send("approval", "approved")
    threading.Thread(target=client.serve, daemon=True).start()
    for name, job_id in REPORT["jobs"].items():
        try:
            REPORT["results"][name] = jobs.job(job_id).result(TIMEOUT_SECONDS)
        except runstate.TaskFailedError as error:
            REPORT["results"][name] = f"failed: {error}"


if __name__ == "__main__":
    park() if PHASE == "park" else resume()
    print(json.dumps(REPORT), flush=True)
    os._exit(0)  # like a crash, this returns no job
