"""A durable job of either SDK resumes after an import, which gives its child jobs new IDs."""

import asyncio
import json
import os
import subprocess
import sys

import pytest

from chaos.harness import node_sdk
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS
from tests.api.cli.export.test_jobs import move as move
from tests.api.support.server import served

pytestmark = pytest.mark.slow

PYTHON = """
import json, sys, threading, time
import runstate

@runstate.queue("child", attempts=1)
def child(n):
    print("child", n)
    return 1 // n

@runstate.queue("parent", durable=True)
def parent(_):
    result, (error,) = child(1), child.gather([0], return_exceptions=True)
    with runstate.use(part := runstate.child(key="part")):  # an export omits the jobs of an ended run
        others = [child(-1), child(2)]
    part.finish()
    return [result, runstate.receive("ok"), error.job is not None, *others]

threading.Thread(target=runstate.serve, kwargs={"signal": (stop := threading.Event())}).start()
job = parent.send("a")
if sys.argv[-1] == "approve":
    job.send("ok", "yes")
    print(json.dumps(job.result(int(sys.argv[-2]))))
while job.status().state in ("waiting", "running"):
    time.sleep(0.02)
stop.set()
"""
TYPESCRIPT = """
import { setTimeout as sleep } from 'node:timers/promises';
import runstate from 'runstate-cluster-sdk';

const divide = (n) => (console.log(`child ${n}`), Number(1n / BigInt(n)));
const child = runstate.queue('child', divide, { attempts: 1 });
async function handle() {
  const [result, [error]] = [await child(1), await child.gather([0], { returnExceptions: true })];
  const part = runstate.child('part', { key: 'part' }); // an export omits the jobs of an ended run
  const others = await runstate.use(part, async () => [await child(-1), await child(2)]);
  await part.finish();
  return [result, await runstate.receive('ok'), error.job !== undefined, ...others];
}
const [parent, stop] = [runstate.queue('parent', handle, { durable: true }), new AbortController()];
const [worker, job] = [runstate.serve({ signal: stop.signal }), await parent.send('a')];
if (process.argv.at(-1) === 'approve') {
  await job.send('ok', 'yes');
  console.log(JSON.stringify(await job.result({ timeout: Number(process.argv.at(-2)) })));
}
while (['waiting', 'running'].includes((await job.status()).state)) await sleep(20);
stop.abort();
await worker;
"""
# The lead times out, gathers more than its history holds, and pauses for a job that is approved after the import.
PYTHON_LEAD = """
import contextlib, json, sys, threading, time
import runstate
from runstate.durable.history.store import Store

Store.has_room_for = lambda store, body: False
child = runstate.queue("child", lambda n: print("child", n) or n)
clerk = runstate.queue("clerk", lambda _: runstate.receive("ok"), durable=True)

@runstate.queue("lead", durable=True, pause_after=0)
def lead(_):
    early = None
    with contextlib.suppress(runstate.TimeoutError):
        early = clerk.send("a").result(timeout=0)
    return [early, *child.gather([1, 2]), clerk("a")]

job = lead.send("a")
if sys.argv[-1] == "approve":
    clerk.send("a").send("ok", "yes")
threading.Thread(target=runstate.serve, kwargs={"signal": (stop := threading.Event())}, daemon=True).start()
if sys.argv[-1] == "approve":
    print(json.dumps(job.result(int(sys.argv[-2]))))
while job.status().state in ("waiting", "running"):
    time.sleep(0.02)
stop.set()
"""
TYPESCRIPT_LEAD = """
import { setTimeout as sleep } from 'node:timers/promises';
import runstate from 'runstate-cluster-sdk';
import { Store } from './dist/durable/history/store.js';

Store.prototype.hasRoomFor = () => false;
const child = runstate.queue('child', (n) => (console.log(`child ${n}`), n));
const clerk = runstate.queue('clerk', () => runstate.receive('ok'), { durable: true });
async function handle() {
  return [await clerk('a', { timeout: 0 }).catch(() => null), ...(await child.gather([1, 2])), await clerk('a')];
}
const job = await runstate.queue('lead', handle, { durable: true, pauseAfter: 0 }).send('a');
const approves = process.argv.at(-1) === 'approve';
if (approves) await (await clerk.send('a')).send('ok', 'yes');
const stop = new AbortController();
const worker = runstate.serve({ signal: stop.signal });
if (approves) console.log(JSON.stringify(await job.result({ timeout: Number(process.argv.at(-2)) })));
while (['waiting', 'running'].includes((await job.status()).state)) await sleep(20);
stop.abort();
await worker;
"""
# The send returns before the step beside it. After the import, it takes a request to find its job.
PYTHON_RACE = """
import asyncio, json, sys, threading, time
import runstate

child = runstate.queue("child", lambda n: print("child", n) or n)

@runstate.queue("lead", durable=True)
async def lead(_):
    order = []

    async def send():
        job = await child.asend(1)
        order.append("sent")
        return await job.aresult()

    @runstate.step
    async def follow():
        while not order:
            await asyncio.sleep(0.01)

    async def follow_send():
        await follow()
        order.append("followed")

    result, _ = await asyncio.gather(send(), follow_send())
    return [*order, result, await runstate.areceive("ok")]

threading.Thread(target=runstate.serve, kwargs={"signal": (stop := threading.Event())}).start()
job = lead.send("a")
if sys.argv[-1] == "approve":
    job.send("ok", "yes")
    print(json.dumps(job.result(int(sys.argv[-2]))))
while job.status().state in ("waiting", "running"):
    time.sleep(0.02)
stop.set()
"""
TYPESCRIPT_RACE = """
import { setTimeout as sleep } from 'node:timers/promises';
import runstate from 'runstate-cluster-sdk';

const child = runstate.queue('child', (n) => (console.log(`child ${n}`), n));
async function handle() {
  const order = [];
  const follow = runstate.step(async () => { while (order.length === 0) await sleep(10); }, { name: 'follow' });
  const [result] = await Promise.all([
    child.send(1).then((job) => (order.push('sent'), job.result())),
    follow().then(() => order.push('followed')),
  ]);
  return [...order, result, await runstate.receive('ok')];
}
const [lead, stop] = [runstate.queue('lead', handle, { durable: true }), new AbortController()];
const [worker, job] = [runstate.serve({ signal: stop.signal }), await lead.send('a')];
if (process.argv.at(-1) === 'approve') {
  await job.send('ok', 'yes');
  console.log(JSON.stringify(await job.result({ timeout: Number(process.argv.at(-2)) })));
}
while (['waiting', 'running'].includes((await job.status()).state)) await sleep(20);
stop.abort();
await worker;
"""


@pytest.mark.parametrize(
    ("python", "typescript", "children", "result"),
    [
        (PYTHON, TYPESCRIPT, [1, 0, -1, 2], [1, "yes", False, -1, 0]),
        (PYTHON_LEAD, TYPESCRIPT_LEAD, [1, 2], [None, 1, 2, "yes"]),
        (PYTHON_RACE, TYPESCRIPT_RACE, [1], ["sent", "followed", 1, "yes"]),
    ],
    ids=["waits for a message", "waits for a job", "keeps the order of a send"],
)
@pytest.mark.parametrize("language", ["python", "typescript"])
@served
async def test_a_replay_has_the_results_of_its_child_jobs(api, move, language, python, typescript, children, result):
    if language == "typescript" and (problem := node_sdk.node_problem()):
        pytest.skip(problem)
    command = (
        [sys.executable, "-c", python] if language == "python" else ["node", "--input-type=module", "-e", typescript]
    )

    async def run(action):
        settings = {"RUNSTATE_ENDPOINTS": api.url, "RUNSTATE_SPACE_ID": api.space, "RUNSTATE_API_KEY": api.key}
        options = {"env": os.environ | settings, "cwd": node_sdk.PACKAGE, "text": True, "timeout": HANG_SECONDS}
        line = [*command, str(BEFORE_EXPIRY_SECONDS), action]
        return (await asyncio.to_thread(subprocess.check_output, line, **options)).splitlines()

    assert await run("wait") == [f"child {n}" for n in children]
    await move(api)
    assert list(map(json.loads, await run("approve"))) == [result]
