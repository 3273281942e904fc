"""After an import, a durable job of either SDK finds the jobs that it has sent to child runs without a key."""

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

# Two leads send the same inputs to child runs that look alike. Each has a gather that is recorded by reference, a job
# that is unfinished, and a gather that is. A clerk returns the tag of its run, and is approved after the import.
PYTHON = """
import json, sys, threading, time
import runstate
from runstate.durable.history.store import Store

Store.has_room_for = lambda store, body: False
child = runstate.queue("child", lambda n: print("child", n) or n)
clerk = runstate.queue("clerk", lambda _: runstate.receive("ok") and runstate.context().run.tags["lead"], durable=True)

@runstate.queue("lead", durable=True, pause_after=0)
def lead(name):
    with runstate.use(runstate.child("part", tags={"lead": name})):
        results = child.gather([1])
    with runstate.use(runstate.child("part", tags={"lead": name}).child(key="clerks")):
        job = clerk.send("sent")
    with runstate.use(runstate.child("part", tags={"lead": name})):
        return [*results, *clerk.gather(["gathered"]), job.result()]

jobs = [lead.send("a"), lead.send("b")]
threading.Thread(target=runstate.serve, kwargs={"signal": (stop := threading.Event())}).start()
while len(clerk.waiting()) < 4 or any(job.status().state != "delayed" for job in jobs):
    time.sleep(0.02)
if sys.argv[-1] == "approve":
    for each in clerk.waiting():
        each.job.send("ok", True)
    try:
        print(json.dumps([job.result(int(sys.argv[-2])) for job in jobs]))
    finally:
        stop.set()
stop.set()
"""
TYPESCRIPT = """
import { setTimeout as sleep } from 'node:timers/promises';
import runstate from 'runstate-cluster-sdk';
import { Store } from './dist/durable/history/store.js';

Store.prototype.hasRoomFor = () => false;
const child = runstate.queue('child', (n) => (console.log(`child ${n}`), n));
const approve = async () => (await runstate.receive('ok')) && runstate.context().run.tags.lead;
const clerk = runstate.queue('clerk', approve, { durable: true });
async function handle(name) {
  const part = () => runstate.child('part', { tags: { lead: name } });
  const results = await runstate.use(part(), () => child.gather([1]));
  const job = await runstate.use(part().child('clerks', { key: 'clerks' }), () => clerk.send('sent'));
  return [...results, ...(await runstate.use(part(), () => clerk.gather(['gathered']))), await job.result()];
}
const lead = runstate.queue('lead', handle, { durable: true, pauseAfter: 0 });
const jobs = [await lead.send('a'), await lead.send('b')];
const stop = new AbortController();
const worker = runstate.serve({ signal: stop.signal });
while ((await clerk.waiting()).length < 4) await sleep(20);
for (const job of jobs) while ((await job.status()).state !== 'delayed') await sleep(20);
if (process.argv.at(-1) === 'approve') {
  for (const { job } of await clerk.waiting()) await job.send('ok', true);
  const timeout = Number(process.argv.at(-2));
  console.log(JSON.stringify(await Promise.all(jobs.map((job) => job.result({ timeout })))));
}
stop.abort();
await worker;
"""
COMMANDS = {"python": [sys.executable, "-c", PYTHON], "typescript": ["node", "--input-type=module", "-e", TYPESCRIPT]}


@pytest.mark.parametrize("language", COMMANDS)
@served
async def test_each_lead_finds_its_own_jobs(api, move, language):
    if language == "typescript" and (problem := node_sdk.node_problem()):
        pytest.skip(problem)

    async def run(action):
        settings = {"RUNSTATE_ENDPOINTS": api.url, "RUNSTATE_SPACE_ID": api.space, "RUNSTATE_API_KEY": api.key}
        options = {"env": os.environ | settings, "cwd": node_sdk.PACKAGE, "text": True, "timeout": HANG_SECONDS}
        line = [*COMMANDS[language], str(BEFORE_EXPIRY_SECONDS), action]
        return (await asyncio.to_thread(subprocess.check_output, line, **options)).splitlines()

    assert await run("wait") == ["child 1", "child 1"]
    await move(api)
    assert list(map(json.loads, await run("approve"))) == [[[1, "a", "a"], [1, "b", "b"]]]
