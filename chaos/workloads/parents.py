"""Parent workload: a durable job pauses for a day while it waits for its children, and only their end can wake it.

A child ends once its parent has been interrupted. A racing parent then holds its postponement back, so that the child
ends in between. A fault can keep a parent from pausing, so a child also ends after a few seconds.
"""

import asyncio
import itertools
import time
from collections.abc import Iterator

from chaos.workloads.evidence import Evidence
from chaos.workloads.queue import BACKOFF
from chaos.workloads.wakes import steps_of
from chaos.workloads.worker import Worker

NAME = "parents"
POLL_SECONDS = 0.1
CHILD_SECONDS = 4.0  # the longest that a child waits for its parent's interrupt
HEAD_START_SECONDS = 0.7  # of the child's end in a race, and otherwise of the postponement

_kinds = itertools.cycle(["racing-result", "plain-gather", "racing-gather", "plain-result"])


def declare_queues(worker: Worker) -> None:
    interrupted = worker.folder / NAME

    async def do_child(name: str) -> str:
        until = time.monotonic() + CHILD_SECONDS
        while time.monotonic() < until and not (interrupted / name).exists():
            await asyncio.sleep(POLL_SECONDS)
        if not name.startswith("racing"):
            await asyncio.sleep(HEAD_START_SECONDS)
        return name

    async def do_parent(name: str) -> None:
        try:
            await (children.agather([name]) if "gather" in name else children.acall(name))
        except asyncio.CancelledError:
            (interrupted / name).touch()
            if name.startswith("racing"):
                await asyncio.sleep(HEAD_START_SECONDS)
            raise

    interrupted.mkdir(exist_ok=True)
    children = worker.verbs.queue("sub-agents", do_child, lease="3s", attempts=100, concurrency=6, backoff=BACKOFF)
    worker.queues[NAME] = worker.verbs.queue(
        NAME, do_parent, durable=True, pause_after=0, lease="3s", attempts=100, concurrency=6, backoff=BACKOFF
    )


async def work(worker: Worker) -> None:
    job = await worker.queues[NAME].asend(f"{next(_kinds)}-{worker.unique()}")
    worker.record("parents.sent", task=job.id)
    await job.aresult(timeout="20s")


# ---------------------------------------------------------------------- checker


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each parent has succeeded."""
    for task, steps in steps_of(evidence, "parents.sent").items():
        if "succeeded" not in steps:
            yield f"the end of its child did not wake {task}:{steps}"


def check_coverage(evidence: Evidence) -> Iterator[str]:
    """Check that children ended both during a pause and just before one."""
    found = steps_of(evidence, "parents.sent").values()
    for moment, pattern in (("during", "slept woken"), ("just before", "started postponed")):
        if not any(pattern in steps for steps in found):
            yield f"no child ended {moment} its parent's pause"
