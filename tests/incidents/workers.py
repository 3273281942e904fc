"""Workers that serve one program for the duration of a `with` block. Each logs its attempts to a journal file.

Their `settings` are `server` (the client's options), `provider` (a URL), `folder`, `program`, `options` (of every
queue) and `bug`, a step that fails for acme after it has paid.
"""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

import httpx2

import runstate
import runstate.llm
from chaos.harness import http
from tests.incidents import programs

ATTEMPT = ContextVar[str]("attempt")


class App:
    """What the programs of both Python kinds share: a client, a meter and the journal."""

    def __init__(self, settings):
        self.settings, self.folder = settings, Path(settings["folder"])
        self.rs = runstate.Runstate(**settings["server"], run="service")
        prices = {"gpt-4o": {"input": "2.50", "output": "10"}}
        self.meter = runstate.llm.Meter("openai", budgets={"per-customer": {}}, prices=prices, runstate=self.rs)
        # The provider has no TLS, and loading the trust store would take a sixth of a row's time.
        self.connection = {"base_url": settings["provider"], "trust_env": False, "verify": False, "timeout": 600}
        self.once = self.rs.once(self.ask, name="step")
        self.once_limited = self.rs.once(self.ask, name="limited", attempts=4)
        self.once_agent = self.rs.once(self.run_agent, name="agent")

    def define(self, kind):
        request = getattr(kind, self.settings["program"])(self)
        self.queue("requests", request, non_retryable=runstate.TaskFailedError)

    def queue(self, name, handler, **options):
        return self.rs.queue(name, self.logged(name, handler), concurrency=8, **self.settings["options"], **options)

    def is_approved(self, customer):
        return (self.folder / f"approved-{customer}").exists()

    def body(self, step, inputs):
        messages = [{"role": "user", "content": f"{step}({' '.join(inputs)})"}]
        return {"model": "gpt-4o", "messages": messages, "max_tokens": 500, "user": ATTEMPT.get()}

    def endpoint(self):
        return self.meter.endpoint(self.settings["provider"], transport=httpx2.AsyncHTTPTransport(verify=False))

    def parse(self, step, response):
        """Return a reply's text, or None if the model wants another turn."""
        if response.is_client_error:
            return "PARTIAL"
        text = response.raise_for_status().json()["choices"][0]["message"]["content"]
        if step == self.settings["bug"] and ATTEMPT.get().startswith("acme"):
            raise KeyError("a bug in this release")
        return None if text == "CONTINUE" else text

    @contextmanager
    def attempt(self, queue):
        context = runstate.context()
        name = f"{context.run.tags['customer']} {queue} {context.job_id} {context.attempt}"

        def log(event, detail=""):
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

    def run_agent(self, step, *inputs):
        with self.endpoint() as url, httpx2.Client(**self.connection | {"base_url": url}) as own:
            return self.converse(own, step, inputs)

    def converse(self, client, step, inputs):
        """An agent's loop. Like a framework's, it does not read the signal."""
        while True:
            if text := self.parse(step, client.post("/chat/completions", json=self.body(step, inputs))):
                return text

    def logged(self, queue, handler):
        def handle(job):
            with self.attempt(queue):
                result = handler(job)
                self.rs.emit("finished")
                return result

        return handle

    def serve(self, stop):
        self.define(programs.Sync)
        with self.rs, self.meter.client(**self.connection) as self.http:
            self.rs.serve(signal=stop, shutdown_timeout="1s")


class AsyncApp(App):
    async def ask(self, step, *inputs):
        return await self.converse(self.http, step, inputs)

    async def run_agent(self, step, *inputs):
        async with self.endpoint() as url, httpx2.AsyncClient(**self.connection | {"base_url": url}) as own:
            return await self.converse(own, step, inputs)

    async def converse(self, client, step, inputs):
        while True:
            if text := self.parse(step, await client.post("/chat/completions", json=self.body(step, inputs))):
                return text

    def logged(self, queue, handler):
        async def handle(job):
            with self.attempt(queue):
                result = await handler(job)
                await self.rs.aemit("finished")
                return result

        return handle

    def serve(self, stop):
        async def main():
            async with self.meter.async_client(**self.connection) as self.http:
                await self.rs.aserve(signal=stop, shutdown_timeout="1s")

        self.define(programs.Async)
        with self.rs:
            asyncio.run(main())


@contextmanager
def python_worker(app, settings):
    with ThreadPoolExecutor(1) as thread:
        serving = thread.submit(app(settings).serve, stop := threading.Event())
        try:
            yield
        finally:
            stop.set()
            serving.result()


@contextmanager
def node_worker(url, settings):
    """Run the worker in the process of incident-worker.js that listens at `url`."""

    def post(path):
        reply = http.call(url, "POST", path, settings)
        assert reply.status == 200, reply.body

    post("/start")
    try:
        yield
    finally:
        post("/stop")
