"""Run a program as a durable job with a mock provider, and replace its worker halfway."""

import asyncio
import itertools
import json
import threading
import time

import httpx2

import runstate
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import TaskFailedError, step
from tests.sdk.support.workers import serving

# With the defaults, a job that is stuck would continue after 30 seconds, and its test would pass.
PATIENT = {"lease": "10m", "replay_timeout": "10m"}
STUCK = {"replay_timeout": 0.5}  # for programs whose replay gets stuck


def define(client, name, handler, *, agent=False, **options):
    """Define a durable queue. As at a deploy, it replaces an earlier definition."""
    client._space.session.served.pop((client._run, name), None)
    options = {"backoff": 0, **PATIENT, **options}
    if agent:
        return client.agent(name, handler, **options)
    return client.queue(name, handler, **{"durable": True, **options})


def wait_for(condition):
    return eventually(condition, what="the job to get there")


async def until(condition):
    """Wait inside a handler. The test's own wait for the job guards against a hang."""
    while not condition():
        await asyncio.sleep(0.01)


def opening(system, user):
    return [{"role": "system", "content": system}, {"role": "user", "content": user}]


class ReplayClock:
    """A clock that stands still while this process does not run, so that a pause never looks like a stuck replay."""

    TICK_SECONDS = 0.02

    def __init__(self):
        self._lock = threading.Lock()
        self._read_at = time.monotonic()
        self._seconds = self._read_at

    def monotonic(self):
        with self._lock:
            now = time.monotonic()
            self._seconds += min(now - self._read_at, 2 * self.TICK_SECONDS)
            self._read_at = now
            return self._seconds

    def advance(self, seconds):
        with self._lock:
            self._seconds += seconds

    def tick(self, stop):
        """Read the clock regularly, so that a longer gap between two readings can only be a pause."""
        while not stop.wait(self.TICK_SECONDS):
            self.monotonic()


class Agents:
    """Sub-agents that return their names. One whose name begins with "slow" first waits until it is released."""

    def __init__(self, client, name):
        self.started = []
        self.ids = {}
        self.released = set()
        self.failing = set()
        self.queue = client.queue(f"{name} agents", self._handle, concurrency=8, lease="10m")

    async def _handle(self, name):
        self.started.append(name)
        self.ids[name] = runstate.context().job_id
        if name in self.failing:
            raise runstate.NonRetryableError("a bug")
        await until(lambda: not name.startswith("slow") or name in self.released)
        return name

    def has_ended(self, name):
        return name in self.ids and self.queue.job(self.ids[name]).status().state in ("succeeded", "failed")

    def finish(self, name):
        self.released.add(name)
        self.queue.send(name).result(HANG_SECONDS)


class Scene:
    """The world of one program.

    The provider numbers its replies, so `draft-2` is the second paid call, and its system prompt began with `draft`.

    Attributes:
        again: Whether the second worker has taken over. A day has passed for it.
        effects: What the program did, with `"|"` at the change of workers.
        paid: The paid calls of each worker.
    """

    def __init__(self, client, name):
        self.client, self.name = client, name
        self.again, self.effects, self.paid = False, [], [0, 0]
        self.http = runstate.llm.Meter(name, rpm=100_000, runstate=client).async_client(
            transport=httpx2.MockTransport(self._provide)
        )
        self._crashing, self._seen, self._replies = threading.Event(), [], itertools.count(1)
        self.act, self.work, self.flaky = step(self._act, name="act"), step(self._work), step(self._flaky)

    @property
    def today(self):
        return "Today is Tuesday." if self.again else "Today is Monday."

    def first_time(self, what):
        self._seen.append(what)
        return self._seen.count(what) == 1

    async def crash(self):
        """Stop here until the first worker is killed."""
        if not self.again:
            self._crashing.set()
            await asyncio.Event().wait()

    async def _act(self, note):
        self.effects.append(note)
        return f"did {note}"

    async def _work(self, name, seconds):
        await asyncio.sleep(seconds)
        return name

    async def _flaky(self, note):
        self.effects.append(f"try {note}")
        if self.first_time("flaky"):
            raise TimeoutError("no answer")

    async def _provide(self, request):
        body, headers = json.loads(request.content), request.headers
        if "down" in headers:
            return httpx2.Response(503, json={})
        self.paid[self.again] += 1
        text = f"{body['messages'][0]['content'].split()[0]}-{next(self._replies)}"
        if "hang" in headers:
            await self.crash()
        await asyncio.sleep(float(headers.get("delay", 0)))
        message = {"role": "assistant", "content": text}
        if "act" in str(body.get("tools")) and sum(each["role"] == "tool" for each in body["messages"]) < 3:
            function = {"name": "act", "arguments": json.dumps({"note": text})}
            message["tool_calls"] = [{"id": f"call_{text}", "type": "function", "function": function}]
        usage = {"prompt_tokens": 5, "completion_tokens": 5}
        return httpx2.Response(200, json={"choices": [{"message": message, "finish_reason": "stop"}], "usage": usage})

    async def chat(self, messages, tool=None, path="/v1", **headers):
        """The provider can be `down`, `hang` until the crash, or `delay` its reply."""
        tools = {"tools": [{"type": "function", "function": {"name": tool}}]} if tool else {}
        response = await self.http.post(
            f"http://provider.test{path}/chat/completions",
            json={"model": "gpt-4o", "messages": messages, **tools},
            headers={name: str(value) for name, value in headers.items() if value},
        )
        return response.raise_for_status().json()["choices"][0]["message"]

    async def ask(self, system, user="ticket", **options):
        return (await self.chat(opening(system, user), **options))["content"]

    async def agent(self, user, *, compact=False, dated=True):
        """Run a tool loop that acts three times."""
        date = self.today if dated else ""
        messages = opening(f"{user} {date}", user)
        while (message := await self.chat(messages, "act")).get("tool_calls"):
            call = message["tool_calls"][0]
            result = await self.act(**json.loads(call["function"]["arguments"]))
            messages += [message, {"role": "tool", "tool_call_id": call["id"], "content": result}]
            if compact and len(messages) > 4:
                summary = await self.ask(f"summary {date}", json.dumps(messages[1:]))
                compact, messages = False, opening(f"{user} {date}", summary)

    def deploy(self, program, *, agent=False, **options):
        async def handle(_):
            return await program()

        return define(self.client, self.name, handle, agent=agent, **{"attempts": 4, **options})

    def start(self, program, **options):
        queue = self.deploy(program, **options)
        self.job = queue.send("ticket")
        return queue

    def pause(self):
        """Run the job until it waits."""
        with serving(self.client):
            wait_for(lambda: self.job.status().state == "delayed")

    def finish(self):
        """Return the job's result, or the text of its failure."""
        with serving(self.client):
            try:
                return self.job.result(HANG_SECONDS)
            except TaskFailedError as error:
                return f"failed: {error}"

    def run(self, program, **options):
        """Run a program on one worker."""
        self.start(program, **options)
        return self.finish()

    def restart(self, program, *, after=0, approve=False, **options):
        """Kill the first worker at `crash`, once `after` calls have ended, or when the job waits for approval."""
        self.start(program, **options)
        with serving(self.client, shutdown_timeout=0):
            wait_for(lambda: self.job.status().state == "delayed" if approve else self._crashing.is_set())
            wait_for(lambda: sum(each.state != "started" for each in self.job.steps()) >= after)
        self.again = True
        self.effects.append("|")
        if approve:
            self.job.send("ok", True)
        return self.finish()
