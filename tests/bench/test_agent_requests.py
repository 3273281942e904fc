"""A simulated agent sends what a real worker with a running job sends, in both SDKs and with their default timers."""

import asyncio
import json
import os
import re
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from chaos.harness import node_sdk
from chaos.harness.waiting import eventually
from ops.bench.agents.agent import Agent, Shared, Timing
from ops.bench.agents.transport import Tally
from runstate import testing
from tests.sdk.support.proxy import Proxy

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not node_sdk.has_node(), reason="needs Node")]

WINDOW_SECONDS = 45
WATCH = "POST /work/watch"
BACKGROUND = {WATCH, "POST /messages/*/renew"}
CALL = {"POST /calls/begin", "POST /calls/end"}

# The first call looks up the names. The second waits for a line of input.
PYTHON = """
import runstate

@runstate.once
@runstate.limit("api", max=1_000, per="minute")
@runstate.budget("usd", reserve=0.02, cost=lambda _: 0.01, limit=1_000)
def call(number):
    return "x"

@runstate.queue("python")
def work(number):
    call(1)
    call(input())
    input()

work.send(1)
runstate.serve()
"""
TYPESCRIPT = """
import { once } from 'node:events';
import * as runstate from 'runstate-cluster-sdk';

const paid = runstate.budget('usd', (number) => 'x', { reserve: 0.02, cost: () => 0.01, limit: 1000 });
const call = runstate.once(runstate.limit('api', paid, { max: 1000, per: 'minute' }), { name: 'ask' });
const work = runstate.queue('typescript', async () => {
  await call(1);
  await once(process.stdin, 'data');
  await call(2);
  await once(process.stdin, 'data');
});
await work.send(1);
await runstate.serve();
"""


def shape(value):
    if isinstance(value, dict):
        return {name: shape(field) for name, field in value.items() if name != "fingerprint"}  # only Python has it
    return [shape(item) for item in value] if isinstance(value, list) else type(value)


def requests(proxy):
    """Return the route of each request, with its header names and the fields of its body."""
    found = []
    for request in re.split(r"(?=(?:POST|PUT|GET) /v1/)", b"".join(proxy.requests).decode())[1:]:
        head, _, body = request.partition("\r\n\r\n")
        route = re.sub(r"/v1/spaces/\w+", "", head.partition(" HTTP/")[0])
        headers = set(re.findall(r"\r\n([\w-]+):", head.lower())) - {"connection"}
        fields = json.loads(body or "null")
        if route == "POST /batch":  # as TypeScript sends a renewal
            (operation,) = fields["operations"]
            route = f"POST {operation['path']}"
            fields = operation["body"]
        found.append((re.sub(r"/\w{3}_\w+", "/*", route), (headers, shape(fields))))
    return found


def is_working(proxy):
    """Return whether the worker has made its first call, and watches both its job and its run."""
    sent = dict(requests(proxy))
    return sent.keys() >= {WATCH, "POST /calls/end"} and sent[WATCH][1]["scopeIds"]


def observe(proxies, workers):
    eventually(lambda: all(map(is_working, proxies[1:])), what="the workers run their jobs")
    for proxy in proxies:
        proxy.requests.clear()
    for worker in workers:
        os.write(worker.stdin.fileno(), b"2\n")
    time.sleep(WINDOW_SECONDS)


async def simulate_while_observing(shared, proxies, workers):
    agent = Agent("agent", shared, Timing(), Tally())
    working = asyncio.create_task(agent.work())
    await agent.has_job.wait()
    await asyncio.to_thread(observe, proxies, workers)
    assert await agent.call()
    working.cancel()
    await asyncio.wait([working])
    agent.transport.close_idle(0)


def test_agent_and_both_sdks_send_the_same_requests_and_at_most_twelve_a_minute(tmp_path):
    node_sdk.prepare_project(tmp_path)
    (tmp_path / "worker.py").write_text(PYTHON)
    (tmp_path / "worker.js").write_text(TYPESCRIPT)
    with testing.server() as server, ExitStack() as stack:
        proxies = [stack.enter_context(Proxy(server.url)) for _ in range(3)]
        workers = []
        for proxy, command in zip(proxies[1:], ([sys.executable, "worker.py"], ["node", "worker.js"]), strict=True):
            environ = os.environ | {
                "RUNSTATE_ENDPOINTS": proxy.url,
                "RUNSTATE_API_KEY": server.api_key,
                "RUNSTATE_SPACE_ID": server.space_id,
            }
            workers.append(
                stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=environ, stdin=subprocess.PIPE))
            )
            stack.callback(workers[-1].kill)
        shared = Shared.create([proxies[0].url], f"/v1/spaces/{server.space_id}", server.api_key)
        asyncio.run(simulate_while_observing(shared, proxies, workers))
        simulated, *real = map(requests, proxies)
    expected = Counter(route for route, _ in simulated)
    assert expected.keys() == BACKGROUND | CALL
    for sent in real:
        counts = Counter(route for route, _ in sent)
        assert dict(sent) == dict(simulated), counts
        assert all(counts[route] == 1 for route in CALL), counts
        assert all(abs(counts[route] - expected[route]) <= 2 for route in BACKGROUND), (counts, expected)
        assert sum(counts[route] for route in BACKGROUND) <= 12 * WINDOW_SECONDS / 60, counts
