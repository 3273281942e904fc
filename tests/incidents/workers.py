"""Workers that serve one program for the duration of a `with` block. Each logs its attempts to a journal file.

Their `settings` are `server` (the client's options), `provider` (a URL), `folder`, `program`, `options` (of every
queue), `request_options` (of the queue of requests), `is_agent` (whether that queue is an agent), `shutdown_timeout`,
`check_replay`, `emits` (whether each job ends with an event) and `bug`, a step that fails for acme after it has paid.
The block gets a `Worker`.
"""

import asyncio
import json
import math
import shutil
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from contextvars import ContextVar
from dataclasses import asdict, dataclass
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import patch

import httpx2

import runstate
import runstate.llm
from chaos.harness import http, node_sdk
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate._core.runtime.checking import is_checking
from runstate._core.runtime.loop import run_sync
from runstate._core.runtime.signals import Flag
from runstate._core.work.job_context import JOB
from runstate.queues.worker.attempt import Attempt
from tests.incidents import programs
from tests.typescript.peers import NODE_PROGRAMS, Peer

ATTEMPT = ContextVar[str]("attempt")
# With this option, the meter leaves the request as it is, so the provider can compute its reservation.
STREAM = {"stream": True, "stream_options": {"include_usage": True}}
_timeout_seconds = count(3_600)


@dataclass
class Worker:
    signal: Callable  # begins the shutdown
    time_out: Callable  # ends the running attempts, if the queues have a `unique_timeout`
    check_replay: Callable  # returns the fields of a `ReplayReport`, as JSON has them
    renew_leases: Callable = lambda: None  # `Server.advance` does that for the clients in this process


class App:
    """What the programs of both Python kinds share: a client, a meter and the journal."""

    def __init__(self, settings):
        self.settings, self.folder = settings, Path(settings["folder"])
        self.version = settings["request_options"].get("version", 1)
        self.rs = runstate.Runstate(**settings["server"], run="service", payload_store=self.folder / "store")
        prices = {"gpt-4o": {"input": "2.50", "output": "10"}}
        self.meter = runstate.llm.Meter(
            "openai", budgets={"per-customer": {}}, prices=prices, stopped_streams="reservation", runstate=self.rs
        )
        # The provider has no TLS, and loading the trust store would take a sixth of a row's time.
        self.connection = {"base_url": settings["provider"], "trust_env": False, "verify": False, "timeout": 600}
        self.once = self.rs.once(self.ask, name="step")
        self.once_limited = self.rs.once(self.ask, name="limited", attempts=4)
        self.once_agent = self.rs.once(self.run_agent, name="agent")

    def define(self, kind):
        request = getattr(kind, self.settings["program"])(self)
        options = self.settings["request_options"]
        if self.settings["is_agent"]:
            self.agent("requests", request, **options)
        else:
            self.queue("requests", request, non_retryable=runstate.TaskFailedError, **options)

    def agent(self, name, handler, **options):
        return self.rs.agent(name, self.logged(name, handler), **self.settings["options"], **options)

    def queue(self, name, handler, **options):
        return self.rs.queue(name, self.logged(name, handler), concurrency=8, **self.settings["options"], **options)

    def serving(self, stop):
        return {"signal": stop, **{name: self.settings[name] for name in ("shutdown_timeout", "check_replay")}}

    def check_replay(self):
        return json.loads(json.dumps(asdict(self.check())))

    def is_approved(self, customer):
        return (self.folder / f"approved-{customer}").exists()

    def email(self, approver):
        (self.folder / f"link-{ATTEMPT.get().split()[0]}-{approver}").write_text(runstate.context().job_id)

    def link(self, question):
        (self.folder / f"link-{ATTEMPT.get().split()[0]}-{question.id}").touch()

    def call(self, step, inputs, **fields):
        """Return the arguments of a model call. Its attempt is in a header, so that a replay has the same body."""
        messages = [{"role": "user", "content": f"{step}({' '.join(inputs)})"}]
        body = {"model": "gpt-4o", "messages": messages, "max_tokens": 500, **fields}
        return {"url": "/chat/completions", "json": body, "headers": {"x-attempt": ATTEMPT.get()}}

    def act(self, step):
        with (self.folder / "effects").open("a") as effects:
            effects.write(json.dumps([ATTEMPT.get(), step, runstate.context().key]) + "\n")

    def endpoint(self):
        return self.meter.endpoint(self.settings["provider"], transport=httpx2.AsyncHTTPTransport(verify=False))

    def parse(self, step, response):
        """Return a reply's text, or None if the model wants another turn."""
        if response.is_client_error:
            return "PARTIAL"
        if response.raise_for_status().text.startswith("data: "):
            events = [json.loads(line[6:]) for line in response.text.splitlines() if line.startswith("data: {")]
            text = "".join(choice["delta"].get("content") or "" for event in events for choice in event["choices"])
        else:
            text = response.json()["choices"][0]["message"]["content"]
        if step == self.settings["bug"] and ATTEMPT.get().startswith("acme"):
            raise KeyError("a bug in this release")
        return None if text == "CONTINUE" else text

    @contextmanager
    def attempt(self, queue):
        context, is_check = runstate.context(), is_checking()
        # All generations of a durable job see the same `job_id`, and each counts its attempts from 1.
        task_id = JOB.get().delivery.message["taskId"]
        name = f"{context.run.tags['customer']} {queue} {task_id} {context.attempt}"

        def log(event, detail=""):
            if not is_check:
                with (self.folder / "journal").open("a") as journal:
                    journal.write(json.dumps([name, event, detail]) + "\n")

        ATTEMPT.set(name)
        log("started")
        remove, outcome = context.signal.add_callback(lambda: log("signal", str(context.signal.reason))), ""
        try:
            yield
        except BaseException as error:
            outcome = repr(error)
            raise
        finally:
            remove()
            if context.signal:  # the handler can exit before the callback's turn
                log("signal", str(context.signal.reason))
            log("exited", outcome)


class SyncApp(App):
    def ask(self, step, *inputs):
        return self.converse(self.http, step, inputs)

    def stream(self, step, *inputs):
        return self.converse(self.http, step, inputs, **STREAM)

    def tool(self, step, *inputs):
        with httpx2.Client(**self.connection) as unmetered:
            return self.converse(unmetered, step, inputs)

    def step(self, name, function=None):
        def run(text):
            self.act(name)
            return (function or partial(self.ask, name))(text)

        return runstate.step(run, name=name)

    def notify(self, name):
        def send(question):
            self.act(name)
            self.ask(name, question.id)
            self.link(question)

        return send

    def run_agent(self, step, *inputs):
        with self.endpoint() as url, httpx2.Client(**self.connection | {"base_url": url}) as own:
            return self.converse(own, step, inputs)

    def converse(self, client, step, inputs, **fields):
        """An agent's loop. Like a framework's, it does not read the signal."""
        while True:
            if text := self.parse(step, client.post(**self.call(step, inputs, **fields))):
                return text

    def logged(self, queue, handler):
        def handle(job):
            with self.attempt(queue):
                result = handler(job)
                if self.settings["emits"]:
                    self.rs.emit("finished")
                return result

        return handle

    def serve(self, stop):
        self.define(programs.Sync)
        with self.rs, self.meter.client(**self.connection) as self.http:
            self.rs.serve(**self.serving(stop))

    def check(self):
        return self.rs.check_replay(progress=False)


class AsyncApp(App):
    async def ask(self, step, *inputs):
        return await self.converse(self.http, step, inputs)

    async def stream(self, step, *inputs):
        return await self.converse(self.http, step, inputs, **STREAM)

    async def tool(self, step, *inputs):
        async with httpx2.AsyncClient(**self.connection) as unmetered:
            return await self.converse(unmetered, step, inputs)

    def step(self, name, function=None):
        async def run(text):
            self.act(name)
            return await (function or partial(self.ask, name))(text)

        return runstate.step(run, name=name)

    def notify(self, name):
        async def send(question):
            self.act(name)
            await self.ask(name, question.id)
            self.link(question)

        return send

    async def run_agent(self, step, *inputs):
        async with self.endpoint() as url, httpx2.AsyncClient(**self.connection | {"base_url": url}) as own:
            return await self.converse(own, step, inputs)

    async def converse(self, client, step, inputs, **fields):
        while True:
            if text := self.parse(step, await client.post(**self.call(step, inputs, **fields))):
                return text

    def logged(self, queue, handler):
        async def handle(job):
            with self.attempt(queue):
                result = await handler(job)
                if self.settings["emits"]:
                    await self.rs.aemit("finished")
                return result

        return handle

    def serve(self, stop):
        async def main():
            async with self.meter.async_client(**self.connection) as self.http:
                self.loop = asyncio.get_running_loop()
                await self.rs.aserve(**self.serving(stop))

        self.define(programs.Async)
        with self.rs:
            asyncio.run(main())

    def check(self):
        return asyncio.run_coroutine_threadsafe(self.rs.acheck_replay(progress=False), self.loop).result()


def unique_timeout():
    """Return a timeout that no attempt reaches on any machine. Its value identifies one worker's timers."""
    return f"{next(_timeout_seconds)}s"


@contextmanager
def manual_timeouts():
    """Yield a function that fires the timers of the Python attempts with a given timeout, oldest first."""
    start_timer, timed = Attempt._start_timer, defaultdict(list)

    def record(attempt, limit_seconds, since):
        start_timer(attempt, limit_seconds, since)
        timed[f"{limit_seconds:g}s"].append((attempt, limit_seconds))

    async def time_out(timeout):
        for attempt, limit_seconds in timed.pop(timeout):
            if not attempt._timer.cancelled():
                attempt._on_timeout(limit_seconds, since=math.inf)

    with patch.object(Attempt, "_start_timer", record):
        yield lambda timeout: run_sync(time_out(timeout))


@contextmanager
def python_worker(app, time_out, settings):
    with ThreadPoolExecutor(1) as thread:
        serving = thread.submit((started := app(settings)).serve, stop := Flag())
        try:
            yield Worker(stop.set, lambda: time_out(settings["options"]["timeout"]), started.check_replay)
        finally:
            stop.set()
            serving.result()


@contextmanager
def node_worker(url, settings):
    """Run the worker in the process of incident-worker.js that listens at `url`."""

    def post(path):
        reply = http.call(url, "POST", path, settings, within_seconds=BEFORE_EXPIRY_SECONDS)
        assert reply.status == 200, reply.body
        return reply.body

    post("/start")
    try:
        yield Worker(*(partial(post, path) for path in ("/signal", "/timeOut", "/checkReplay", "/renewLeases")))
    finally:
        post("/stop")


@contextmanager
def worker_starters(kinds, folder):
    """Yield the function that starts a worker, by kind. Node runs only if `kinds` has TypeScript."""
    with ExitStack() as stack:
        time_out = stack.enter_context(manual_timeouts())
        apps = {"sync": SyncApp, "async": AsyncApp}
        starters = {kind: partial(python_worker, app, time_out) for kind, app in apps.items()}
        if "typescript" in kinds and node_sdk.has_node():
            node_sdk.ensure_built()
            command = [shutil.which("node"), str(NODE_PROGRAMS / "incident-worker.js")]
            node = stack.enter_context(closing(Peer("node", command, folder / "log")))
            starters["typescript"] = partial(node_worker, node.wait_for("listening")[0]["url"])
        yield starters
