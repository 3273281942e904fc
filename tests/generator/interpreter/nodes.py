"""What all kinds of node share: the start of the handler that runs them, and how a choice is noted."""

import json
import time
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path

import runstate
from runstate._core.work.job_context import JOB as ATTEMPT
from runstate.durable.state.routines import ROUTINE
from tests.generator.language.programs import mix

JOB = ContextVar("generated_job")


class OutageError(Exception):
    """The error of a `raise` node, a `flaky-effect` or a notification."""


class ListedError(OutageError):
    """The queues list it in `non_retryable`."""


def passing_error(tag):
    """Return the error of a node that fails only once, in a form that the checker recognizes."""
    return OutageError(f"the service is down once, for {tag}")


@dataclass(frozen=True)
class Job:
    """One start of an agent's handler."""

    request: str
    agent: dict
    worker: int
    start: int

    def call(self, kind, tag):
        owner = runstate.context().job_id
        return {"request": self.request, "kind": kind, "tag": tag, "agent": self.agent["id"], "owner": owner}

    def note(self, kind, tag, choice=None):
        """Write a `traces.Note`. Unlike a call to the provider, that lets no other branch run."""
        if (routine := ROUTINE.get()) is None:
            return  # a thread that was left behind continues without the history once its job has succeeded
        note = self.call(kind, tag) | {"worker": self.worker, "start": self.start, "choice": choice, "at": time.time()}
        note["routine"] = routine.number
        note["task"] = ATTEMPT.get().delivery.message["taskId"]
        note["attempt"] = ATTEMPT.get().delivery.message["attempt"]
        with Path("notes").open("a") as notes:
            notes.write(f"{json.dumps(note)}\n")


class NodeRun:
    """One run of a node."""

    def __init__(self, interpreter, node, value):
        self.interpreter = interpreter
        self.mode = interpreter.mode
        self.job = JOB.get()
        self.node = node
        self.children = node["children"]
        self.value = value
        self.tag = f"{node['id']}.{value}"

    async def run_children(self):
        return await self.interpreter.run_each(self.children, self.value)

    async def step(self, name, function, *args):
        return await self.interpreter.step(self.node | {"kind": name}, function, *args)

    async def decide(self, function):
        return await (self.step("decide", function) if self.node["in_step"] else function())

    async def commit(self, choice, results):
        """Follow a choice with a step or a wait, after which no replay may change it. Return the node's value."""

        async def show():
            self.job.note("followed", self.tag, choice)
            return await self.interpreter.act(self.job.call("effect", f"{self.tag}.shown"))

        self.job.note("chose", self.tag, choice)
        if self.node["follow"] == "wait":
            await self.mode.verb(runstate, "receive", f"approve-{self.tag}")
        else:
            await self.step(f"show-{choice}" if self.node["follow"] == "keyed-step" else "show", show)
        return mix(self.tag, choice, *results)

    def marker(self, name):
        """Return a file that stands for a fact about the outside world, as this run of the node sees it."""
        return Path(f"{self.job.request}-{self.tag}.{name}")

    def raise_in_outage(self, outage):
        """An outage never returns, or a replay would raise before it has reached the end of its history."""
        is_over = self.marker("over")
        if isinstance(outage, int):
            is_down = runstate.context().attempt <= outage and not is_over.exists()
        elif outage in ("once", "later"):
            is_down = not is_over.exists()
            is_over.touch()
        else:
            is_down = outage == "permanent" or not Path(f"{self.job.request}.repaired").exists()
        if not is_down:
            is_over.touch()
            return
        self.job.note("threw", self.tag)
        if outage == "later":
            raise runstate.RetryLater(1)
        if outage in ("fatal", "permanent"):
            raise runstate.NonRetryableError("the service is down")
        if outage == "once":
            raise passing_error(self.tag)
        raise (ListedError if outage == "listed" else OutageError)("the service is down")
