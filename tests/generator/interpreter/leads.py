"""The part of the Python worker that interprets the nodes of `trees`."""

import json
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path

import runstate
from runstate._operations.durable.routines import ROUTINE
from tests.generator.language.programs import mix, queue_of

JOB = ContextVar("generated_job")


class OutageError(Exception):
    """The error of a `raise` node, or of a notification."""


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
        """Write a `checker.Note`. Unlike a call to the provider, that lets no other branch run."""
        note = self.call(kind, tag) | {"worker": self.worker, "start": self.start, "choice": choice}
        note["routine"] = ROUTINE.get().number
        with Path("notes").open("a") as notes:
            notes.write(f"{json.dumps(note)}\n")


class Lead:
    """Runs one node of a tree."""

    def __init__(self, interpreter, node, value):
        self.interpreter = interpreter
        self.mode = interpreter.mode
        self.job = JOB.get()
        self.node = node
        self.children = node["children"]
        self.value = value
        self.tag = f"{node['id']}.{value}"

    async def run(self):
        match self.node["kind"]:
            case "call":
                return await self.call()
            case "sub-agents":
                return await self.commit(*await self.gather())
            case "consultation":
                decision, _ = await self.mode.parallel([self.delegate(), self.answer_questions()])
                return await self.commit(*decision)
            case "timeout":
                return await self.timeout()
            case "race":
                return await self.race()
            case "tool":
                return await self.commit(*await self.decide(self.tool))
            case "raise":
                self.raise_in_outage(self.node["outage"])
                return self.value
            case "run":
                with runstate.use(runstate.child("part", key=f"{self.job.request}-{self.tag}")):
                    return await self.interpreter.run_each(self.children, self.value)
            case "job-version":
                version = runstate.job_version()
                return await self.interpreter.run(self.children[version - 1], await self.commit(str(version), []))
            case "start-time":
                return await self.commit(str(round(1000 * runstate.job_started_at().timestamp())), [])
        raise ValueError(f"the worker has no case for {self.node['kind']!r}")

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

    async def step(self, name, function, *args):
        return await self.interpreter.step(self.node | {"kind": name}, function, *args)

    async def decide(self, function):
        return await (self.step("decide", function) if self.node["in_step"] else function())

    def task(self, agent):
        return {"request": self.job.request, "agent": agent, "value": "shared" if agent["is_shared"] else self.value}

    def queue(self, agent):
        return self.interpreter.queues[queue_of(agent)]

    async def send(self, agent):
        return await self.mode.verb(self.queue(agent), "send", self.task(agent))

    async def result(self, job, **options):
        return await self.mode.verb(job, "result", **options)

    # ------------------------------------------------------------------ failures

    def raise_in_outage(self, outage):
        """An outage never returns, or a replay would raise before it has reached the end of its history."""
        is_over = Path(f"{self.job.request}-{self.tag}.over")
        if isinstance(outage, int):
            is_down = runstate.context().attempt <= outage and not is_over.exists()
        else:
            is_down = outage == "permanent" or not Path(f"{self.job.request}.repaired").exists()
        if is_down:
            error = runstate.NonRetryableError if outage in ("fatal", "permanent") else OutageError
            raise error("the service is down")
        is_over.touch()

    async def call(self):
        [agent] = self.children
        try:
            return mix(self.tag, await self.mode.verb(self.queue(agent), "call", self.task(agent)))
        except runstate.TaskFailedError:
            if not agent["is_doomed"]:
                raise
            return mix(self.tag, "failed")

    async def tool(self):
        try:
            return "done", [await self.interpreter.run_each(self.children, self.value)]
        except runstate.TaskFailedError:
            return "failed", []

    # ------------------------------------------------------------------ races and timeouts

    async def timeout(self):
        then = self.node["then"]
        job = await self.send(self.children[0])

        async def wait():
            try:
                return "in-time", [await self.result(job, timeout=self.node["seconds"])]
            except runstate.TimeoutError:
                return "late", [await self.result(job)] if then == "wait-on" else []

        value = await self.commit(*await self.decide(wait))
        return mix(value, await self.result(job)) if then == "collect" else value

    async def race(self):
        mode = self.mode
        then = self.node["then"]
        jobs = {agent["id"]: await self.send(agent) for agent in self.children}
        branches = {}

        def loser_of(winner):
            return next(agent_id for agent_id in jobs if agent_id != winner)

        async def choose():
            branches.update({agent_id: mode.spawn(self.result(job)) for agent_id, job in jobs.items()})
            result = await mode.first(list(branches.values()))
            winner = result.partition("-")[0]
            if then in ("cancel", "collect-in-step"):
                branches[loser_of(winner)].cancel()
            if then == "collect-first":
                return winner, [result, await mode.join(branches[loser_of(winner)])]
            return winner, [result]

        winner, results = await self.decide(choose)
        value = await self.commit(winner, results)
        loser = loser_of(winner)
        if then == "collect-in-step":
            return mix(value, await self.step("collect", self.result, jobs[loser]))
        if then == "collect":
            return mix(value, await (self.result(jobs[loser]) if self.node["in_step"] else mode.join(branches[loser])))
        return value

    # ------------------------------------------------------------------ gathers

    async def gather(self, **fields):
        """Return the choice, which names the agents in the result, and their results."""
        node = self.node
        tasks = [self.task(agent) | fields for agent in self.children]
        options = {
            "accept": {None: None, "plain": self.accept, "step": self.judge}[node["accept"]],
            "timeout": node["seconds"],
            "return_exceptions": node["returns_errors"],
            "name": f"{self.job.request}-{self.tag}" if node["is_named"] else None,
        }
        if node["need"] or node["needs_all"]:
            options["need"] = node["need"] or "all"
        try:
            items = await self.mode.verb(self.queue(self.children[0]), "gather", tasks, **options)
        except runstate.TimeoutError:
            return "late", []
        except runstate.TaskFailedError:
            if not node["catches"]:
                raise
            return "failed", []
        results = [item if isinstance(item, str) else "error" for item in items]
        return "+".join(result.partition("-")[0] for result in results), results

    def accept(self, result, task):
        return task["agent"]["id"] not in self.node["rejected"]

    async def judge(self, result, task):
        async def pay(tag):
            call = self.job.call("paid", tag)
            return await self.mode.from_loop(self.mode.call(self.interpreter.pay, call))

        await runstate.step(pay, name="judge")(f"{self.tag}.{task['agent']['id']}")
        return self.accept(result, task)

    # ------------------------------------------------------------------ consultations, as in the guide to sub-agents

    async def delegate(self):
        lead = {"queue": queue_of(self.job.agent), "job_id": runstate.context().job_id, "topic": f"ask-{self.tag}"}
        decision = await self.gather(lead=lead)
        await self.tell(lead["queue"], lead["job_id"], f"done-{self.tag}", True)
        return decision

    async def answer_questions(self):
        while True:
            topic, asker = await self.mode.verb(runstate, "receive_any", [f"ask-{self.tag}", f"done-{self.tag}"])
            if topic.startswith("done"):
                return
            if self.node["outage"]:
                self.raise_in_outage(self.node["outage"])
            if self.node["escalates"]:
                await self.interpreter.ask(self.node, f"{self.tag}.{asker['agent']}")
            await self.tell(queue_of(self.children[0]), asker["job_id"], "answer", mix(self.tag, asker["agent"]))

    async def ask_lead(self, queue, job_id, topic):
        await self.tell(queue, job_id, topic, {"job_id": runstate.context().job_id, "agent": self.node["id"]})
        return await self.mode.verb(runstate, "receive", "answer")

    async def tell(self, queue, job_id, topic, data):
        """Send a message, unless its recipient has ended for good. If that refusal is wrong, the tree hangs."""
        with suppress(runstate.ConflictError, runstate.NotFoundError):
            await self.mode.verb(self.interpreter.queues[queue].job(job_id), "send", topic, data)
