"""Handlers whose customers share a thread pool, a task and a cache, for `tests/sdk_simulation/customers.py`.

They set no safety option. Every value names the customer for whom it was made. `customers.js` of the TypeScript tests
is the twin of this module, and has only what JavaScript shares.
"""

import asyncio
import queue
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from threading import Thread

import runstate
from tests.generator.interpreter.modes import Tasks, Threads

CONCURRENCY = 8
WORK_SECONDS = 0.2
CARELESS_SECONDS = 3  # for which the job that has started the reader stays open


def make(what):
    """Return a value of the current run, as a database with a connection for each customer would."""
    Path("begun").touch()
    time.sleep(WORK_SECONDS)
    return f"{what} of {runstate.context().run.key}"


def invoices_tool(catalogue, customer):
    @catalogue.once
    def invoices(month):
        return f"{month} invoices of {customer}"

    return invoices


class SharedReader:
    """A task or a thread that runs the work of all jobs in turn. The first job that needs it starts it."""

    def __init__(self, is_async):
        self._is_async = is_async
        self._inbox = asyncio.Queue() if is_async else queue.Queue()
        self._runner = None

    def submit(self, work):
        reply = asyncio.get_running_loop().create_future() if self._is_async else Future()
        self._inbox.put_nowait((work, reply))
        if self._runner is None and self._is_async:
            self._runner = asyncio.create_task(self._read_in_task())
        elif self._runner is None:
            self._runner = Thread(target=self._read_in_thread, daemon=True)
            self._runner.start()
        return reply

    async def _read_in_task(self):
        while True:
            work, reply = await self._inbox.get()
            task = asyncio.ensure_future(work())
            await asyncio.wait([task])
            if task.cancelled():
                reply.cancel()
            elif reply.done():  # its job has given up
                task.exception()
            else:
                _pass_on(task.result, reply)

    def _read_in_thread(self):
        while True:
            _pass_on(*self._inbox.get())


def _pass_on(work, reply):
    try:
        reply.set_result(work())
    except BaseException as error:
        reply.set_exception(error)


class Interpreter:
    def __init__(self, settings, transport=None):
        runstate.configure(run=settings["run"])
        self.is_async = settings["mode"] == "async"
        self.mode = (Tasks if self.is_async else Threads)(runstate.llm.Meter("openai"), transport=transport)
        self.catalogue = runstate.run("catalogue")
        self.pool = ThreadPoolExecutor(2)
        self.reader = SharedReader(self.is_async)
        self.careless_reader = SharedReader(self.is_async)
        self.cached = runstate.once(make, name="cached")
        self.recorded = runstate.step(make, name="recorded")
        runstate.agent("agent-statements", self.mode.adapt(self.review), concurrency=CONCURRENCY)
        runstate.queue("queue-statements", self.mode.adapt(self.collect), concurrency=CONCURRENCY)
        runstate.queue("queue-careless", self.mode.adapt(self.collect_carelessly), concurrency=CONCURRENCY)
        runstate.agent("agent-prompts", self.mode.adapt(self.chat), concurrency=CONCURRENCY)
        self.clerks = runstate.agent("clerks", self.mode.adapt(self.look_up), concurrency=CONCURRENCY)

    async def serve(self):
        await runstate.aserve()

    def adapt(self, function, *args):
        """Return a synchronous call as work for the handler's kind."""
        return lambda: asyncio.to_thread(function, *args) if self.is_async else function(*args)

    async def result_of(self, future):
        return await asyncio.wrap_future(future) if self.is_async else future.result()

    async def collect(self, month):
        values = []
        for function in (self.cached, self.recorded):
            values.append(await self.result_of(self.pool.submit(function, f"{month} pool")))
            work = self.adapt(function, f"{month} task")
            values.append(await self.mode.verb(runstate, "call_through", self.reader.submit, work))
        invoices = invoices_tool(self.catalogue, runstate.context().run.key)
        return [*values, await self.mode.call(self.adapt(invoices, month))]

    async def review(self, month):
        values = await self.collect(month)
        await self.mode.verb(runstate, "ask", values)
        return values

    async def collect_carelessly(self, month):
        """Without `call_through`, the reader works in the context of the job that has started it."""
        value = await self.result_of(self.careless_reader.submit(self.adapt(self.cached, f"{month} careless")))
        await self.mode.sleep(CARELESS_SECONDS)
        return [value]

    async def chat(self, prompt):
        """Visitors have no run, so their sub-agents get equal inputs in one run."""
        clerk = await self.mode.verb(self.clerks, "send", prompt)
        await self.mode.verb(clerk, "send", "account", await self.mode.verb(runstate, "ask", ["account"]))
        return [await self.mode.verb(clerk, "result")]

    async def look_up(self, _):
        return await self.mode.verb(runstate, "receive", "account")
