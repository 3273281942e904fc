"""Scenarios of jobs whose workers name their builds. Each build has a client of its own, as a process would."""

import threading
from functools import partial

from branches import charge, fail_twice, needed_error
from modes import native, together
from questions import answer, ask_person
from scenario import (
    HANG_SECONDS,
    IMPATIENT,
    OPTIONS,
    REPLAY,
    Scenario,
    act,
    client,
    get,
    wait_delayed,
    wait_stopped,
    wait_until,
)

import runstate


def deploy(build, name, handler, *, leftovers=False, **options):
    """Return the client of a build that has one queue."""
    own = runstate.Runstate(run="released", timeout=HANG_SECONDS, build=build, leftovers=leftovers)
    own.agent(name, native(handler), **(OPTIONS | REPLAY | options))
    return own


def serve(own):
    """Start a worker, and return a function that stops it."""
    signal = threading.Event()
    worker = threading.Thread(target=partial(own.serve, signal=signal), daemon=True)
    worker.start()
    return lambda: (signal.set(), worker.join())


def send(name):
    """Both workers get the same job, because its key is the same."""
    return client.agent(name, **OPTIONS).send("the bed", key="order-17")


async def old_return(order):
    return [await act(f"look up {order}"), await ask_person(f"Take back {order}?"), await act(f"take back {order}")]


async def new_return(_):
    raise KeyError("no such tool")


def decline():
    job = send("returns")
    stop_old = serve(deploy("old", "returns", old_return))
    wait_delayed(job)
    stop_old()
    answer(job)
    serve(deploy("new", "returns", new_return))
    wait_until(lambda: "declinedBy" in get(f"/tasks/{job.id}"))


def finish_leftovers():
    """A worker for leftovers gets only a declined job. The check reads the build from the job's calls."""
    needed = deploy("newer", "returns", new_return).check_replay().builds
    serve(deploy("old", "returns", old_return, leftovers=True))
    return [needed, send("returns").result(HANG_SECONDS)]


async def fixed_sale(order):
    await together(act(f"hold {order}"), act(f"label {order}"))
    return await together(charge(order), act(f"release {order}"))


def keep_error():
    serve(deploy("old", "sales", needed_error, **IMPATIENT))
    fail_twice(send("sales"))


def retry_with_fix():
    """Only the old build has needed the error, so this one charges again."""
    serve(deploy("fix", "sales", fixed_sale))
    return send("sales").retry().result(HANG_SECONDS)


def beside(park, finish):
    """Return a scenario whose functions use a job of their own."""
    return Scenario(
        in_step=False,
        park=lambda job: [wait_stopped(job), park()],
        finish=lambda job: [job.result(HANG_SECONDS), finish()],
    )


SCENARIOS = {
    "declined job": beside(decline, finish_leftovers),
    "error that another build has needed": beside(keep_error, retry_with_fix),
}
