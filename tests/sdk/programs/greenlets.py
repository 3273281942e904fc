"""Run one scenario in a process that gevent has patched: `greenlets.py WHEN SCENARIO`.

WHEN is the moment of the patch: `first`, `after_import` or `after_use`. On success, print only "well".
"""

import sys
import warnings

from gevent import monkey

WHEN, SCENARIO = sys.argv[1:]
if WHEN != "first":
    import runstate

    warnings.simplefilter("ignore", monkey.MonkeyPatchWarning)  # gevent's advice to patch before importing ssl
    if WHEN == "after_use":
        runstate.run_id()
monkey.patch_all()

import asyncio  # noqa: E402
import contextlib  # noqa: E402
import io  # noqa: E402
import os  # noqa: E402
import signal  # noqa: E402
import threading  # noqa: E402
import time  # noqa: E402

import gevent  # noqa: E402

import runstate  # noqa: E402

NAME = f"{WHEN}-{SCENARIO}"
HUB = gevent.get_hub()
# A host name, unlike an address, needs the resolver.
rs = runstate.Runstate(run=NAME, endpoints=os.environ["RUNSTATE_ENDPOINTS"].replace("127.0.0.1", "localhost"))


def check_ordinary_greenlet():
    assert gevent.get_hub() is HUB
    assert asyncio._get_running_loop() is None


def concurrently(function, arguments):
    greenlets = [gevent.spawn(function, argument) for argument in arguments]
    return [greenlet.get() for greenlet in greenlets]


def verbs():
    ran, inside = [], set()

    @rs.once
    @rs.limit(NAME, max=1000, per="minute")
    @rs.slots(NAME, max=3)
    @rs.budget(NAME, reserve="0.01", limit="10")
    def square(number):
        check_ordinary_greenlet()
        ran.append(number)
        inside.add(number)
        assert len(inside) <= 3
        time.sleep(0.01)
        inside.remove(number)
        return number * number

    def count(_):
        with rs.scope(rs.run_id()).claim("counter").acquire(wait=True) as lease:
            return lease.generation

    numbers = list(range(10)) * 5
    assert concurrently(square, numbers) == [number * number for number in numbers]
    assert sorted(ran) == list(range(10))
    assert sorted(concurrently(count, range(10))) == list(range(1, 11))
    check_ordinary_greenlet()


def queues():
    @rs.queue(NAME)
    def double(number):
        check_ordinary_greenlet()
        time.sleep(0.01)
        return 2 * number

    def inputs(first):
        check_ordinary_greenlet()
        yield from (first, first + 1)

    def accept(result, input):
        check_ordinary_greenlet()
        return True

    def gather(first):
        return double.gather(inputs(first), accept=accept, progress=lambda done, total: check_ordinary_greenlet())

    stop = threading.Event()
    worker = gevent.spawn(rs.serve, concurrency=8, signal=stop)
    assert concurrently(lambda number: double.send(number).result(), range(20)) == list(range(0, 40, 2))
    assert concurrently(gather, range(0, 20, 2)) == [[2 * first, 2 * first + 2] for first in range(0, 20, 2)]
    assert runstate.Runstate(run=NAME).queue(NAME)(21) == 42  # no handler: blocks, and returns no coroutine
    check_ordinary_greenlet()
    stop.set()
    worker.get()
    descriptors = len(os.listdir("/dev/fd"))
    for _ in range(20):
        assert rs.scope(rs.run_id()).claim("async").run(lambda lease: asyncio.sleep(0, "done")) == "done"
    assert len(os.listdir("/dev/fd")) < descriptors + 20


def interruptions():
    entered = threading.Event()

    @rs.once
    @rs.slots(NAME, max=1)
    def hang(number):
        entered.set()
        runstate.context().signal.wait()

    @rs.queue(NAME)
    def unserved(number): ...

    holder = gevent.spawn(hang, 1)
    entered.wait()
    for wait in (lambda: hang(1), lambda: hang(2), lambda: unserved.gather([1]), lambda: unserved.send(2).result()):
        with gevent.Timeout(0.2, False):
            wait()
            raise AssertionError("the wait ended")
    holder.kill()
    for delay in range(20):  # interrupts calls at different stages
        greenlet = gevent.spawn(hang, 100 + delay)
        gevent.sleep(delay / 2000)
        greenlet.kill()
    with gevent.Timeout(0.2, False):
        hang(3)
    with gevent.Timeout(15):  # half of a lease
        while (status := rs.status()).workers or status.waiting:
            gevent.sleep(0.05)
    with rs.slots(NAME, max=1, timeout=15):
        pass


def sigterm():
    @rs.queue(NAME)
    def stop(number):
        os.kill(os.getpid(), signal.SIGTERM)
        return number

    job = stop.send(7)
    with contextlib.redirect_stderr(io.StringIO()) as log:
        rs.serve()
    assert job.result() == 7
    assert "it received SIGTERM" in log.getvalue()


def fork():
    run_id = rs.run_id()
    if (pid := os.fork()) == 0:
        with rs.scope(run_id).claim("child").acquire():
            pass
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0
    assert rs.scope(run_id).claim("child").acquire().generation == 2


def computing():
    with rs.scope(rs.run_id()).claim("busy").acquire(lease_seconds=5) as lease:
        until = time.monotonic() + 7
        while time.monotonic() < until:
            pass
        assert not lease.signal.is_set()
        assert rs.scope(rs.run_id()).claim("busy").try_acquire()["kind"] == "busy"


globals()[SCENARIO]()
print("well")
