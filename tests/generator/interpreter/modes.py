"""The two ways in which the Python worker calls the SDK.

The interpreter is written once, as coroutines. With `Threads` they never suspend, and the SDK sees only synchronous
functions.
"""

import asyncio
import operator
import time
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, as_completed, wait
from contextvars import Context, copy_context
from functools import partial
from threading import Thread

import httpx2

import runstate
from runstate.durable.engine.calls import run_blocking
from tests.generator.interpreter.nodes import JOB


class Tasks:
    """Runs a program with the SDK's async forms."""

    def __init__(self, meter, **connection):
        self.metered = meter.async_client(**connection)
        self.unmetered = httpx2.AsyncClient(**connection)
        self._slot = asyncio.Semaphore()

    def adapt(self, function):
        return function

    adapt_step = adapt

    async def call(self, function, *args, **options):
        return await function(*args, **options)

    async def verb(self, owner, name, /, *args, **options):
        return await getattr(owner, f"a{name}")(*args, **options)

    async def next(self, chunks):
        return await anext(chunks, None)

    def chunks(self, response):
        return response.aiter_text()

    async def parallel(self, branches):
        return await asyncio.gather(*branches)

    async def group(self, branches):
        """An error in one branch cancels the others, as in most frameworks."""
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(branch) for branch in branches]
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return [task.result() for task in tasks]

    async def settle(self, branches):
        """An error waits for the other branches."""
        outcomes = await asyncio.gather(*branches, return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome
        return outcomes

    async def limited(self, join, works, permits):
        semaphore = asyncio.Semaphore(permits)
        return await join([self.within(semaphore, work) for work in works])

    async def sleep(self, seconds):
        await asyncio.sleep(seconds)

    async def wait_for(self, work, seconds):
        async with asyncio.timeout(seconds):
            return await work

    async def within(self, block, work):
        async with block:
            return await work()

    def spawn(self, branch):
        task = asyncio.ensure_future(branch)
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # nobody may await a race's loser
        return task

    async def first(self, branches):
        done, _ = await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
        return next(branch for branch in branches if branch in done).result()

    async def join(self, branch):
        return await branch

    async def from_loop(self, coroutine):
        return await coroutine

    async def through_queue(self, work):
        """Run work in a queue that knows no job."""
        return await runstate.acall_through(lambda task: asyncio.create_task(task(), context=Context()), work)

    async def through_narrow_queue(self, work):
        """Run work in a queue with one slot."""

        async def run(task):
            async with self._slot:
                await task()

        return await runstate.acall_through(lambda task: asyncio.create_task(run(task), context=Context()), work)


class Threads:
    """Runs a program with the SDK's synchronous forms."""

    def __init__(self, meter, **connection):
        self.metered = meter.client(**connection)
        self.unmetered = httpx2.Client(**connection)
        self._narrow_pool = ThreadPoolExecutor(1)

    def adapt(self, function):
        return lambda argument: run_blocking(function(argument))

    def adapt_step(self, function):
        return lambda node_id, start: run_blocking(function(node_id, start))

    async def call(self, function, *args, **options):
        return function(*args, **options)

    async def verb(self, owner, name, /, *args, **options):
        function = owner if name == "call" else getattr(owner, name)
        return function(*args, **options)

    async def next(self, chunks):
        return next(chunks, None)

    def chunks(self, response):
        return response.iter_text()

    async def parallel(self, branches):
        futures = [self.spawn(branch) for branch in branches]
        pending = futures
        while pending:
            done, pending = wait(pending, return_when=FIRST_EXCEPTION)
            # An error must not wait for the other branches, whose sub-agents may need the next attempt's answer.
            for future in done:
                if isinstance(future.exception(), Exception):
                    raise future.exception()
        return [future.result() for future in futures]

    async def group(self, branches):
        """An error waits for the other branches, as at the end of a pool's `with` block."""
        futures = [self.spawn(branch) for branch in branches]
        wait(futures)
        return [future.result() for future in futures]

    settle = group

    async def limited(self, join, works, permits):
        """Use a pool with so many threads. After an error, `map` cancels the work that is still queued."""
        calls = [self._in_context(lambda work=work: run_blocking(work())) for work in works]
        with ThreadPoolExecutor(permits) as pool:
            if join == self.parallel:
                return list(pool.map(operator.call, calls))
            return [future.result() for future in list(map(pool.submit, calls))]

    async def sleep(self, seconds):
        time.sleep(seconds)

    async def wait_for(self, work, seconds):
        return self.spawn(work).result(seconds)

    async def within(self, block, work):
        with block:
            return await work()

    def spawn(self, branch):
        pool = ThreadPoolExecutor(1)
        future = pool.submit(self._in_context(partial(run_blocking, branch)))
        pool.shutdown(wait=False)
        return future

    def _in_context(self, function):
        is_pooled = JOB.get().agent["queue"] == "pooled"  # its option `thread_pools` passes the context on
        return function if is_pooled else partial(copy_context().run, function)

    async def first(self, branches):
        return next(as_completed(branches)).result()

    async def join(self, branch):
        return branch.result()

    async def from_loop(self, coroutine):
        """Run the interpreter's code from a real coroutine, such as `accept`."""
        return await asyncio.to_thread(run_blocking, coroutine)

    async def through_queue(self, work):
        return runstate.call_through(lambda task: Thread(target=task).start(), lambda: run_blocking(work()))

    async def through_narrow_queue(self, work):
        return runstate.call_through(self._narrow_pool.submit, lambda: run_blocking(work()))
