"""The nodes that send other jobs and wait for them."""

from contextlib import suppress
from contextvars import ContextVar

import runstate
from tests.generator.interpreter.nodes import NodeRun
from tests.generator.language.programs import mix, queue_of

SENT = ContextVar("sent_job")  # the agent of the nearest `send` node, and the handle of its job


class Lead(NodeRun):
    async def run(self):
        try:
            return await self.interpret()
        except runstate.TaskFailedError:
            self.job.note("threw", self.tag)
            raise

    async def interpret(self):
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
            case "send":
                return await self.keep_handle()
            case "result":
                return await self.commit(*await self.decide(self.look))
            case "retry":
                await self.step("retry", self.retry)
                return self.value
            case "job-version":
                version = runstate.job_version()
                return await self.interpreter.run(self.children[version - 1], await self.commit(str(version), []))
            case "start-time":
                return await self.commit(str(round(1000 * runstate.job_started_at().timestamp())), [])
        raise ValueError(f"the worker has no case for {self.node['kind']!r}")

    def task(self, agent):
        return {"request": self.job.request, "agent": agent, "value": "shared" if agent["is_shared"] else self.value}

    def queue(self, agent):
        return self.interpreter.queues[queue_of(agent)]

    async def send(self, agent):
        key = agent["id"] if agent["is_shared"] else None
        return await self.mode.verb(self.queue(agent), "send", self.task(agent), key=key)

    async def result(self, job, **options):
        return await self.mode.verb(job, "result", **options)

    # ------------------------------------------------------------------ failures

    async def call(self):
        [agent] = self.children
        try:
            if agent["is_shared"]:
                return mix(self.tag, await self.result(await self.send(agent)))
            return mix(self.tag, await self.mode.verb(self.queue(agent), "call", self.task(agent)))
        except runstate.TaskFailedError:
            if not agent["is_doomed"]:
                raise
            return mix(self.tag, "failed")

    async def tool(self):
        try:
            return "done", [await self.run_children()]
        except runstate.TaskFailedError:
            return "failed", []

    # ------------------------------------------------------------------ races and timeouts

    async def keep_handle(self):
        agent, *body = self.children
        token = SENT.set((agent, await self.send(agent)))
        try:
            return await self.interpreter.run_each(body, self.value)
        finally:
            SENT.reset(token)

    async def look(self):
        _, job = SENT.get()
        try:
            return "in-time", [await self.result(job, timeout=self.node["seconds"])]
        except runstate.TimeoutError:
            return "late", []
        except runstate.TaskFailedError:
            return "failed", []

    async def retry(self):
        """Give the job a second chance if it fails. The operator may have done that already."""
        agent, job = SENT.get()
        try:
            await self.result(job)
        except runstate.TaskFailedError:
            self.job.note("retried", agent["id"])
            with suppress(runstate.ConflictError):
                await self.mode.verb(job, "retry")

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

        async def follow(agent):
            for _ in range(agent.get("turns", 0)):  # as a wrapper or a nested task would take
                await mode.sleep(0)
            return await self.result(jobs[agent["id"]])

        async def choose():
            branches.update({agent["id"]: mode.spawn(follow(agent)) for agent in self.children})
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
        if then == "cancel-job":
            await self.step("cancel", self.cancel, jobs[loser])
        if then == "collect-in-step":
            return mix(value, await self.step("collect", self.result, jobs[loser]))
        if then == "collect":
            return mix(value, await (self.result(jobs[loser]) if self.node["in_step"] else mode.join(branches[loser])))
        return value

    async def cancel(self, job):
        await self.mode.verb(job, "cancel")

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
            "progress": (lambda done, total: None) if node.get("has_progress") else None,
        }
        if node["need"] or node["needs_all"] or node["accept"]:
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
