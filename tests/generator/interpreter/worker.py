"""A worker that interprets generated programs. A trial runs this module with the settings as JSON, or imports it.

A step or a model call is identified by its node alone, so the two rounds of a loop make equal calls with different
results. For the same reason, a replay that has changed a value does not diverge, but ends with a wrong result.
Only a question contains its input, by which the operator tells it from the others.
"""

import asyncio
import json
import os
import re
import sys
from itertools import count
from pathlib import Path

import runstate
import runstate.llm
from chaos.testbed.llm_provider.asides import SHOWN_TOOL, results
from runstate.durable.history.store import Store
from runstate.runs.run import outlives_job
from tests.generator.interpreter.blocks import Block
from tests.generator.interpreter.branches import Branches
from tests.generator.interpreter.leads import Lead
from tests.generator.interpreter.modes import Tasks, Threads
from tests.generator.interpreter.nodes import JOB, Job, ListedError, OutageError, passing_error
from tests.generator.language.programs import label_of, mix

STREAM = {"reasoning": True, "tools": [SHOWN_TOOL]}
TIMER_SECONDS = 2
SLEEP_SECONDS = 0.3
TIMEOUT_DELAY_SECONDS = 0.3
# The options of a step for each `identity`. With any, the step also gets an argument that differs in a replay.
IDENTITIES = {"arguments": {}, "key": {"key": lambda node_id, start: node_id}, "ignore": {"ignore": "start"}}


def text_of(content):
    return "".join(re.findall(r'"content": ?"(\w+)"', content))


def delay_timeouts():
    """Create a file with a question's ID shortly before its timeout is recorded, so that an answer can come between.

    The cluster may still take one, because the worker's estimate of its time is up to a second ahead.
    """
    write = Store._write

    async def write_late(store, batch):
        for record in (each.record for each in batch if each.record):
            if record["kind"] == "outcome" and record.get("name", "").startswith("qst_") and "receives" not in record:
                Path(record["name"]).touch()
                await asyncio.sleep(TIMEOUT_DELAY_SECONDS)
        await write(store, batch)

    Store._write = write_late


async def do_nothing(_):
    pass


class EffectError(Exception):
    """The error of a `failing-effect` node."""


class Interpreter:
    """Defines the worker's queues. A `call` has the fields of a `provider.Call` that are the same at each replay.

    `settings` come from `tests.generator.traces.worker_settings`. The simulator passes its provider as `transport`.
    """

    def __init__(self, settings, transport=None):
        self.settings = settings
        runstate.configure(
            run=settings["run"],
            timeout=settings["hangSeconds"],
            build=settings["build"],
            leftovers=settings["leftovers"],
        )
        meter = runstate.llm.Meter("openai", budget="1000", prices={"gpt-4o": {"input": "2.50", "output": "10"}})
        mode = {"async": Tasks, "threads": Threads}[settings["mode"]]
        # The provider has no TLS, and loading the trust store is slow.
        connection = {"transport": transport} if transport else {"verify": False}
        self.mode = mode(meter, trust_env=False, timeout=None, **connection)
        options = settings["queueOptions"]
        self.once = runstate.once(self.mode.adapt(self.act), name="once", lease=options.get("lease"))
        self.pay = runstate.budget("requests", reserve="0.01", limit="100", by="request")(self.mode.adapt(self.act))
        self.children = runstate.queue("children", self.mode.adapt(self.act), **options)
        options = options | {
            "version": settings["version"],
            "backoff": settings["backoffSeconds"],
            "label": label_of,
            "non_retryable": [ListedError],
        }
        if settings["hangSeconds"]:
            options["replay_timeout"] = settings["hangSeconds"]
        variants = {
            "keeping": {"pause_after": None},
            "pausing": {"pause_after": 0.5},
            "shipped": {},
            "impatient": {"pause_after": 0.5, "outage_grace": 0},
            "pooled": {"pause_after": 0.5, "thread_pools": True},
            "expiring": {"pause_after": 0.5, "ttl": 1},
            "partitioned": {
                "pause_after": None,
                "partition": lambda task: task["request"],
                "per_partition": 1,
                "slots": "agents",
            },
        }
        handler = self.mode.adapt(self.handle)
        self.queues = {}
        for name, own in variants.items():
            self.declare(name, handler, options | own)
            streaming = {"stream": STREAM, "keep_history": None if "ttl" in own else "30d"}
            self.declare(f"{name}-streaming", handler, options | own | streaming)
        self.starts = count(1)

    def declare(self, name, handler, options):
        if name in self.settings["queues"]:
            self.queues[name] = runstate.agent(name, handler, **options)

    async def serve(self):
        """Serve until SIGTERM. The children's queue stops last, or a parent would wait for another worker."""
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            if "children" in self.settings["queues"]:
                group.create_task(runstate.aserve(queues=[self.children], signal=stop, handle_signals=False))
            await runstate.aserve(queues=list(self.queues.values()))
            stop.set()

    async def handle(self, task):
        agent = task["agent"]
        job = Job(task["request"], agent, self.settings["worker"], next(self.starts))
        JOB.set(job)
        job.note("started", f"{agent['id']}.{task.get('value')}")
        try:
            if self.settings["build"]:
                await self.mode.call(runstate.step(self.mode.adapt(do_nothing), name=self.settings["build"]), None)
            value = task.get("value") or mix(job.request, str(runstate.job_version()))
            if "lead" in task:
                value = await Lead(self, agent, value).ask_lead(**task["lead"])
            return f"{agent['id']}-{await self.run_each(agent['children'], value)}"
        except Exception as error:
            job.note("raised", agent["id"], str(error))
            raise

    async def run(self, node, value):
        if node.get("queued"):
            return await self.mode.through_queue(lambda: self.run_in_part(node, value))
        return await self.run_in_part(node, value)

    async def run_in_part(self, node, value):
        """Run a node, inside its `part` block if it has one. Parts are named by kind, so that many share a name."""
        job = JOB.get()
        if not node["part"] or (node["part"] == "fleeting" and job.start % 2):
            return await self.interpret(node, value)
        text = f"{node['id']}.{value} " + (f"in {job.worker}.{job.start} " if node["part"] == "changing" else "")
        with runstate.part(node["kind"]) as write:
            try:
                write(text)
                value = await self.interpret(node, value)
                write(value)
                text += value
            finally:
                job.note("wrote", node["kind"], text)
        return value

    async def interpret(self, node, value):
        mode = self.mode
        children = node["children"]
        tag = f"{node['id']}.{value}"
        call = JOB.get().call(node["kind"], tag) | {"takes": node.get("takes")}
        keyed = call | {"owner": None}  # for a call that its arguments identify, because an import changes a job's ID
        match node["kind"]:
            case "sequence":
                return await self.run_each(children, value)
            case "loop":
                return await self.run_each(children * 2, value)
            case "step":
                return await self.step(node, self.run_each, children, value)
            case "version":
                is_new = self.settings["version"] == 2 and runstate.job_version() == 2
                return await self.run(children[1 if is_new else 0], value)
            case "parallel":
                return await Branches(self, node, value).run()
            case "effect" | "failing-effect" | "flaky-effect":
                try:
                    return await self.step(node, self.act, call)
                except EffectError as error:
                    return mix(str(error), "error")
            case "paid":
                return await self.step(node, mode.call, self.pay, call)
            case "guarded-paid":
                return await self.step(node, self.pay_or_fall_back, call)
            case "model" | "down-model" | "stream":
                return await self.post(mode.metered, call)
            case "flaky-model":
                if (text := await self.post(mode.metered, call)) != mix(tag):
                    JOB.get().note("raised", tag)  # the SDK must raise once the routine returns
                return text
            case "checked-stream" | "closed-stream" | "cut-stream" | "embedding" | "failing-model":
                is_stream = node["kind"].endswith("-stream")
                text = await (self.check_stream(call) if is_stream else self.post(mode.metered, call))
                return mix(text, await self.step(node, self.act, call | {"kind": "effect", "tag": f"{tag}.end"}))
            case "tool-stream":
                return await self.start_tool_early(node, call)
            case "ask":
                return await self.ask(node, tag)
            case "approval":
                await mode.verb(runstate, "receive", f"approve-{tag}")
                return mix(tag)
            case "receive":
                await self.step(node, self.act, call)
                return await mode.verb(runstate, "receive", node["id"])
            case "receive-any":
                await self.step(node, self.act, call)
                topic, data = await mode.verb(runstate, "receive_any", ["idle", node["id"]], timeout="30d")
                return data if topic == node["id"] else topic
            case "timer":
                closes = node.get("closes", False)
                topic = tag if closes else node["id"]  # the next round of a loop must not find it closed
                return await mode.verb(runstate, "receive", topic, timeout=TIMER_SECONDS, close=closes) or mix(tag)
            case "sleep":
                await mode.verb(runstate, "sleep", tag, SLEEP_SECONDS)
                return value
            case "take":
                await mode.verb(runstate, "take", "calls")
                return value
            case "gather":
                calls = [keyed | {"tag": f"{tag}.{part}"} for part in "ab"]
                return mix(*await mode.verb(self.children, "gather", calls))
            case "plain":
                return await self.post(mode.unmetered, call)
            case "child":
                return await mode.verb(self.children, "call", keyed)
            case "once":
                return await mode.call(self.once, keyed)
            case "emit":
                await mode.verb(runstate, "emit", "progress")
                return value
        return await (Block if node["kind"] in Block.KINDS else Lead)(self, node, value).run()

    async def run_each(self, nodes, value):
        for node in nodes:
            value = await self.run(node, value)
        return value

    async def step(self, node, function, *args):
        async def body(node_id, start):
            JOB.get().note("entered", node_id, runstate.context().key)
            try:
                return await function(*args)
            except Exception:
                if attempts > 1:
                    JOB.get().note("raised", node_id)  # the next try discards this one's tail
                raise

        attempts = node.get("attempts", 1)
        options = {"name": node["kind"], "attempts": attempts, "backoff": self.settings["backoffSeconds"]}
        identity = IDENTITIES[node.get("identity", "arguments")]
        step = runstate.step(self.mode.adapt_step(body), stream=not node.get("is_hidden"), **options, **identity)
        return await self.mode.call(step, node["id"], JOB.get().start if identity else None)

    async def act(self, call):
        key = None if outlives_job() else runstate.context().key  # a thread that was left behind makes plain calls
        reply = await self.post(self.mode.unmetered, call, key)
        if call["kind"] == "failing-effect":
            raise EffectError(call["tag"])
        if call["kind"] == "flaky-effect" and reply != mix(call["tag"]):
            JOB.get().note("threw", call["tag"])
            raise passing_error(call["tag"])
        return reply

    async def ask(self, node, tag):
        async def notify(question):
            call = JOB.get().call(node["notify"], f"{question.data['tag']}.notify") | {"question": question.id}
            if await self.act(call) != mix(call["tag"]):
                raise OutageError("the service is down")

        options = {"timeout": node["seconds"], "notify": self.mode.adapt(notify) if node["notify"] else None}
        answer = await self.mode.verb(runstate, "ask", {"tag": tag}, **options) or "late"
        JOB.get().note("got", tag, answer)
        return mix(tag, answer)

    async def pay_or_fall_back(self, call):
        try:
            return await self.mode.call(self.pay, call)
        except runstate.BudgetExceededError:
            return "nothing-found"

    async def check_stream(self, call):
        mode = self.mode
        response = await self.send(mode.metered, call, stream=True)
        try:
            chunks = mode.chunks(response)
            content = await mode.next(chunks)
            if call["kind"] != "cut-stream":
                await self.post(mode.metered, call | {"kind": "model", "tag": f"{call['tag']}.check"})
            if call["kind"] != "checked-stream":
                return ""
            while (chunk := await mode.next(chunks)) is not None:
                content += chunk
            return text_of(content)
        finally:
            await mode.verb(response, "close")

    async def start_tool_early(self, node, call):
        """Call a step after the first piece of a stream, and read on meanwhile, as some frameworks do."""
        mode = self.mode
        response = await self.send(mode.metered, call | {"kind": "stream"}, stream=True)
        chunks = mode.chunks(response)

        async def read_on(content):
            while (chunk := await mode.next(chunks)) is not None:
                content += chunk
            return text_of(content)

        try:
            first = await mode.next(chunks)
            tool = self.step(node, self.act, call | {"kind": "effect", "tag": f"{call['tag']}.end"})
            return mix(*await mode.group([read_on(first), tool]))
        finally:
            await mode.verb(response, "close")

    async def post(self, client, call, key=None):
        response = await self.send(client, call, key)
        if response.is_success:
            return text_of(response.text)
        if "injected error" not in response.text:
            raise RuntimeError(f"status {response.status_code}: {response.text}")
        return mix(call["tag"], "error")

    async def send(self, client, call, key=None, *, stream=False):
        node_id = call["tag"].partition(".")[0]
        if call["kind"] == "embedding":
            path = "/embeddings"
            body = {"model": "gpt-4o", "input": node_id}
        else:
            path = "/chat/completions"
            messages = [{"role": "user", "content": node_id}, *results(node_id)]
            body = {"model": "gpt-4o", "messages": messages, "max_tokens": 50, "stream": "stream" in call["kind"]}
        origin = {"key": key, "worker": self.settings["worker"], "start": JOB.get().start if JOB.get(None) else 0}
        # Without `close`, a slow worker could reuse a connection just as it expires.
        headers = {"x-call": json.dumps(call | origin), "connection": "close"}
        request = client.build_request("POST", self.settings["provider"] + path, json=body, headers=headers)
        return await self.mode.call(client.send, request, stream=stream)


if __name__ == "__main__":
    delay_timeouts()
    asyncio.run(Interpreter(json.loads(sys.argv[1])).serve())
    os._exit(0)  # Python would join the threads that wait for the losers of races
