"""Run one coroutine as either kind of handler. With `sync` it never suspends, and the SDK gets a plain function."""

import asyncio
import functools
import inspect
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import runstate

BLOCKING = sys.argv[1] == "sync"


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


async def together(*coroutines):
    if not BLOCKING:
        return await asyncio.gather(*coroutines)
    with ThreadPoolExecutor() as pool:
        return [each.result() for each in [pool.submit(copy_context().run, run_blocking, each) for each in coroutines]]


async def in_executor(function, *args):
    """Call a function in a thread that lacks the caller's context."""
    if not BLOCKING:
        return await asyncio.get_running_loop().run_in_executor(None, function, *args)
    with ThreadPoolExecutor() as pool:
        return pool.submit(function, *args).result()


sleep = functools.partial(call, time.sleep, asyncio.sleep)
receive = functools.partial(call, runstate.receive, runstate.areceive)
receive_any = functools.partial(call, runstate.receive_any, runstate.areceive_any)
