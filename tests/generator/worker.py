"""A worker that interprets generated programs: `python -m tests.generator.worker SETTINGS`, as `Trial` starts it.

The interpreter is written once, as coroutines. With `Threads` they never suspend, and the SDK sees only synchronous
functions. A step or a model call is identified by its node alone, so the two rounds of a loop make equal calls with
different results.
"""

import asyncio
import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import httpx2

import runstate
import runstate.llm
from runstate._operations.durable.calls import run_blocking
from tests.generator.programs import mix


class Tasks:
    """Runs a program with the SDK's async forms."""

    def __init__(self, meter, **connection):
        self.metered = meter.async_client(**connection)
        self.unmetered = httpx2.AsyncClient(**connection)

    def adapt(self, function):
        return function

    async def call(self, function, *args, **options):
        return await function(*args, **options)

    async def verb(self, owner, name, *args, **options):
        return await getattr(owner, f"a{name}")(*args, **options)

    async def next(self, chunks):
        return await anext(chunks, None)

    def chunks(self, response):
        return response.aiter_text()

    async def parallel(self, branches):
        return await asyncio.gather(*branches)


class Threads:
    """Runs a program with the SDK's synchronous forms."""

    def __init__(self, meter, **connection):
        self.metered = meter.client(**connection)
        self.unmetered = httpx2.Client(**connection)

    def adapt(self, function):
        return lambda argument: run_blocking(function(argument))

    async def call(self, function, *args, **options):
        return function(*args, **options)

    async def verb(self, owner, name, *args, **options):
        function = owner if name == "call" else getattr(owner, name)
        return function(*args, **options)

    async def next(self, chunks):
        return next(chunks, None)

    def chunks(self, response):
        return response.iter_text()

    async def parallel(self, branches):
        with ThreadPoolExecutor(len(branches)) as pool:
            futures = [pool.submit(copy_context().run, run_blocking, branch) for branch in branches]
            return [future.result() for future in futures]


def text_of(content):
    return "".join(re.findall(r'"content": ?"(\w+)"', content))


class EffectError(Exception):
    """The error of a `failing-effect` node."""


class Interpreter:
    """Defines the worker's queues. A `call` has the `job`, `kind` and `tag` of an effect."""

    def __init__(self, settings):
        self.settings = settings
        hang_seconds = settings["hangSeconds"]
        runstate.configure(run=settings["run"], timeout=hang_seconds)
        meter = runstate.llm.Meter("openai", budget="1000", prices={"gpt-4o": {"input": "2.50", "output": "10"}})
        mode = {"async": Tasks, "threads": Threads}[settings["mode"]]
        # The provider has no TLS, and loading the trust store is slow.
        self.mode = mode(meter, trust_env=False, verify=False, timeout=None)
        options = settings["queueOptions"]
        self.once = runstate.once(self.mode.adapt(self.act), name="once", lease=options["lease"])
        self.children = runstate.queue("children", self.mode.adapt(self.act), **options)
        durable = {"durable": True, "version": settings["version"], "replay_timeout": hang_seconds}
        self.programs = runstate.queue("programs", self.mode.adapt(self.handle), **durable, **options)
        self.leads = runstate.queue("leads", self.mode.adapt(self.handle), pause_after=0.5, **durable, **options)

    async def serve(self):
        """Serve until SIGTERM. The children's queue stops last, or a parent would wait for another worker."""
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(runstate.aserve(queues=[self.children], signal=stop, handle_signals=False))
            await runstate.aserve(queues=[self.programs, self.leads])
            stop.set()

    async def handle(self, job):
        return await self.run(
            job["name"], job["program"], job.get("value") or mix(job["name"], str(runstate.job_version()))
        )

    async def run(self, job, node, value):
        mode = self.mode
        children = node["children"]
        tag = f"{node['id']}.{value}"
        call = {"job": job, "kind": node["kind"], "tag": tag, "owner": runstate.context().job_id}
        match node["kind"]:
            case "sequence":
                return await self.run_each(job, children, value)
            case "loop":
                return await self.run_each(job, children * 2, value)
            case "step":
                return await self.step(node, self.run_each, job, children, value)
            case "version":
                is_new = self.settings["version"] == 2 and runstate.job_version() == 2
                return await self.run(job, children[1 if is_new else 0], value)
            case "parallel":
                return mix(*await mode.parallel([self.run(job, child, value) for child in children]))
            case "effect" | "failing-effect":
                try:
                    return await self.step(node, self.act, call)
                except EffectError as error:
                    return mix(str(error), "error")
            case "model" | "failing-model" | "stream":
                return await self.post(mode.metered, call)
            case "checked-stream" | "closed-stream" | "embedding":
                text = await (self.post(mode.metered, call) if node["kind"] == "embedding" else self.check_stream(call))
                return mix(text, await self.step(node, self.act, call | {"kind": "effect", "tag": f"{tag}.end"}))
            case "ask":
                await self.step(node, self.act, call)
                return await mode.verb(runstate, "receive", node["id"])
            case "ask-any":
                await self.step(node, self.act, call)
                topic, data = await mode.verb(runstate, "receive_any", ["idle", node["id"]], timeout="30d")
                return data if topic == node["id"] else topic
            case "timer":
                message = await mode.verb(runstate, "receive", node["id"], timeout=self.settings["timerSeconds"])
                return message or mix(tag)
            case "gather":
                calls = [call | {"tag": f"{tag}.{part}"} for part in "ab"]
                return mix(*await mode.verb(self.children, "gather", calls))
            case "plain":
                return await self.post(mode.unmetered, call)
            case "child":
                return await mode.verb(self.children, "call", call)
            case "once":
                return await mode.call(self.once, call)
            case "emit":
                await mode.verb(runstate, "emit", "progress")
                return value
        return await self.run_tree(job, node, value)

    async def run_tree(self, job, node, value):
        """Run a node that involves sub-agents. Only those have the kinds `gate` and `asker`."""
        mode = self.mode
        tag = f"{node['id']}.{value}"

        def task(program):
            return {"name": job, "program": program, "value": value}

        async def start(kind):
            return await mode.verb(self.leads, "send", task(node | {"kind": kind}))

        async def answer():
            asker = await mode.verb(runstate, "receive", tag)
            await mode.verb(self.leads.job(asker), "send", "answer", value)

        match node["kind"]:
            case "sub-agent":
                return await mode.verb(self.leads, "call", task(node["children"][0]))
            case "sub-agents":
                return mix(*await mode.verb(self.leads, "gather", map(task, node["children"])))
            case "race":
                gate = await start("gate")
                fast = await start("effect")
                results = []

                async def finish(sub_agent):
                    results.append(await mode.verb(sub_agent, "result"))
                    if sub_agent is fast:
                        await mode.verb(gate, "send", "open", "late")

                await mode.parallel([finish(gate), finish(fast)])
                return results[0]
            case "timeout":
                gate = await start("gate")
                try:
                    return await mode.verb(gate, "result", timeout=0.2)
                except runstate.TimeoutError:
                    await mode.verb(gate, "send", "open", "timeout")
                    return mix(tag, await mode.verb(gate, "result"))
            case "gate":
                return await mode.verb(runstate, "receive", "open")
            case "question":
                asker = task(node | {"kind": "asker", "lead": runstate.context().job_id})
                [result], _ = await mode.parallel([mode.verb(self.leads, "gather", [asker]), answer()])
                return result
            case "asker":
                await mode.verb(self.leads.job(node["lead"]), "send", tag, runstate.context().job_id)
                return await self.run(job, node | {"kind": "effect"}, await mode.verb(runstate, "receive", "answer"))
        raise ValueError(f"the worker has no case for {node['kind']!r}")

    async def run_each(self, job, nodes, value):
        for node in nodes:
            value = await self.run(job, node, value)
        return value

    async def step(self, node, function, *args):
        async def body(node_id):
            return await function(*args)

        return await self.mode.call(runstate.step(self.mode.adapt(body), name=node["kind"]), node["id"])

    async def act(self, call):
        reply = await self.post(self.mode.unmetered, call, runstate.context().key)
        if call["kind"] == "failing-effect":
            raise EffectError(call["tag"])
        return reply

    async def check_stream(self, call):
        mode = self.mode
        response = await self.send(mode.metered, call, stream=True)
        try:
            chunks = mode.chunks(response)
            content = await mode.next(chunks)
            await self.post(mode.metered, call | {"kind": "model", "tag": f"{call['tag']}.check"})
            if call["kind"] == "closed-stream":
                return ""
            while (chunk := await mode.next(chunks)) is not None:
                content += chunk
            return text_of(content)
        finally:
            await mode.verb(response, "close")

    async def post(self, client, call, key=None):
        response = await self.send(client, call, key)
        return mix(call["tag"], "error") if response.status_code == 400 else text_of(response.text)

    async def send(self, client, call, key=None, *, stream=False):
        node_id = call["tag"].partition(".")[0]
        if call["kind"] == "embedding":
            path = "/embeddings"
            body = {"model": "gpt-4o", "input": node_id}
        else:
            path = "/chat/completions"
            messages = [{"role": "user", "content": node_id}]
            body = {"model": "gpt-4o", "messages": messages, "max_tokens": 50, "stream": "stream" in call["kind"]}
        # Without `close`, a slow worker could reuse a connection just as it expires.
        headers = {"x-call": json.dumps(call | {"key": key, "worker": self.settings["worker"]}), "connection": "close"}
        request = client.build_request("POST", self.settings["provider"] + path, json=body, headers=headers)
        return await self.mode.call(client.send, request, stream=stream)


if __name__ == "__main__":
    asyncio.run(Interpreter(json.loads(sys.argv[1])).serve())
