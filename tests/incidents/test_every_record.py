"""A durable job that loses its worker at any record of its history repeats only the calls that were in progress.

One worker runs the `durable` program once for each record, for a customer who is named after that record's number. A
proxy ends each job's attempt just before or just after the write, so the worker never learns of the write. The lead
of `asking` is interrupted in the same way.
"""

import json
from collections import Counter
from contextlib import contextmanager
from functools import partial

import aiohttp
import pytest
from aiohttp import web

from chaos.harness import node_sdk
from chaos.testbed.background_loop import HOST, BackgroundLoop
from tests.incidents.scene import Scene
from tests.incidents.test_incidents import KINDS, Row, Step, check_questions_kept_their_ids
from tests.incidents.workers import worker_starters

pytestmark = pytest.mark.slow

MODEL_CALLS, CHILD_JOBS = 4, ["lookup", "x", "y"]
STEPS = ["a", "b", "publish", "research"]
# The wait, the sending of the child job and the gather have two records too. A note has the child's result, and
# another the job's last event.
RECORDS = MODEL_CALLS + 2 * (len(STEPS) + 3) + 2
# The lead's three model calls, and two records each for its gather, its step, its question and the notification.
# A note has its last event.
ASKING_RECORDS = 3 + 2 * 4 + 1


class Interrupter:
    """A proxy that ends the attempt which appends a job's chosen record.

    Attributes:
        cuts: The chosen record of each job that has yet to be interrupted, by the ID of its task.
        stored: The model calls, steps and waits that each job had when it was interrupted.
    """

    def __init__(self, server, cuts, *, after):
        self.cuts, self.stored, self._server, self._after = cuts, {}, server, after

    @contextmanager
    def serve(self):
        async def start():
            app = web.Application()
            app.router.add_route("*", "/{path:.*}", self._forward)
            self._client = aiohttp.ClientSession(self._server.url, connector=aiohttp.TCPConnector(limit=0))
            runner = web.AppRunner(app, access_log=None, handler_cancellation=True, shutdown_timeout=0.1)
            await runner.setup()
            await web.TCPSite(runner, HOST, 0).start()
            return runner

        with BackgroundLoop() as background:
            runner = background.run(start())
            try:
                yield f"http://{HOST}:{runner.addresses[0][1]}"
            finally:
                background.run(runner.cleanup())
                background.run(self._client.close())

    async def _forward(self, request):
        data = await request.read()
        body = json.loads(data or "{}")
        single = {"method": request.method, "path": request.path, "body": body}
        for operation in body["operations"] if request.path.endswith("/batch") else [single]:
            if operation["method"] == "POST" and operation["path"].endswith("/steps"):
                await self._interrupt(operation["path"].split("/")[-2], operation["body"])
        async with self._client.request(request.method, request.path_qs, data=data, headers=request.headers) as reply:
            return web.Response(status=reply.status, body=await reply.read(), headers=reply.headers)

    async def _interrupt(self, message, append):
        """If the append has the chosen record, write those up to the cut, and give the job to its next attempt."""
        task = f"tsk_{message.partition('_')[2]}"
        if self.cuts.get(task) not in [record["number"] for record in append.get("records", [])]:
            return
        last = self.cuts.pop(task) - (not self._after)
        records = [record for record in append["records"] if record["number"] <= last]
        await self._call("POST", f"/messages/{message}/steps", append | {"records": records})
        self.stored[task] = (await self._call("GET", f"/tasks/{task}/steps"))["records"]
        await self._call("POST", f"/messages/{message}/nack", {"token": append["token"], "retry": True, "delayMs": 0})

    async def _call(self, method, path, body=None):
        url, headers = f"/v1/spaces/{self._server.space_id}{path}", {"Authorization": f"Bearer {self._server.api_key}"}
        async with self._client.request(method, url, json=body, headers=headers, raise_for_status=True) as reply:
            return await reply.json()


def check_paid_calls(scene, customer, stored):
    first, second = (
        [call.step for call in scene.provider.calls if call.attempt == attempt] for attempt in attempts(scene, customer)
    )
    recorded = sum(record["kind"] == "model" for record in stored)
    assert len(second) == MODEL_CALLS - recorded, "the second attempt pays for exactly the calls without a record"
    repeated = set(first) & set(second)
    assert len(first) == recorded + len(repeated)
    assert len(repeated) <= 1 or repeated == {"a", "b"}, "only these two are in progress at the same time"
    children = [call.step for call in scene.provider.calls if call.attempt.startswith(f"{customer} steps")]
    assert sorted(children) == CHILD_JOBS


def check_effects(scene, customer, stored):
    first, second = (
        [(step, key) for name, step, key in scene.effects() if name == attempt] for attempt in attempts(scene, customer)
    )
    states = {record["name"]: record["state"] for record in stored if record["kind"] == "step"}
    assert [step for step, _ in first if step not in states] == [], "a step ran before its start was recorded"
    assert max(Counter(first).values(), default=1) == 1
    assert sorted(step for step, _ in second) == [step for step in STEPS if states.get(step) != "succeeded"]
    assert sorted(step for step, _ in {*first, *second}) == STEPS, "a step that is repeated keeps its key"


def check_notifications(scene, customer, stored):
    first, second = (
        [key for name, step, key in scene.effects() if (name, step) == (attempt, "remind")]
        for attempt in attempts(scene, customer)
    )
    state = next((record["state"] for record in stored if record.get("name") == "notify"), None)
    assert len(first) <= (state is not None), "it notified before its start was recorded"
    assert len(second) == (state != "succeeded")
    assert len({*first, *second}) == 1, "a notification that is repeated keeps its key"


def attempts(scene, customer):
    return [f"{customer} requests {scene.job_ids[customer]} {number}" for number in (1, 2)]


@contextmanager
def interrupted_jobs(row, records, moment, folder):
    """Run a job for each record to its end. Yield the scene, and what each job had stored when it was interrupted."""
    with worker_starters([row.kind], folder) as workers:
        if row.kind not in workers:
            pytest.skip(f"the TypeScript SDK is not tested: {node_sdk.node_problem()}")
        with Scene(row, folder, workers[row.kind]) as scene:
            scene.open()
            cuts = {scene.job(f"record-{number}").id: number for number in records}
            proxy = Interrupter(scene.server, cuts, after=moment == "after")
            url = scene.enter_context(proxy.serve())
            scene.callback(scene.stop_worker)
            scene.deploy(url=url)
            for customer in scene.job_ids:
                scene.wait(partial(scene.approve, customer), f"{customer} to wait for approval")
            for customer in scene.job_ids:
                assert scene.outcome(customer) == row.result(customer)
            scene.wait(lambda: not scene.running(""), "all handlers to exit")
            yield scene, proxy.stored


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("kind", KINDS)
def test_job_that_is_interrupted_at_any_record_repeats_only_the_calls_in_progress(kind, moment, tmp_path):
    row = Row("durable", Step("none"), None, kind)
    with interrupted_jobs(row, range(1, RECORDS + 1), moment, tmp_path) as (scene, stored):
        for customer, task in scene.job_ids.items():
            assert scene.api("GET", f"/tasks/{task}")["steps"] == RECORDS
            check_paid_calls(scene, customer, stored[task])
            check_effects(scene, customer, stored[task])


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("kind", KINDS)
def test_question_that_is_interrupted_at_any_record_keeps_its_id_and_its_answer(kind, moment, tmp_path):
    row = Row("asking", Step("none"), None, kind)
    with interrupted_jobs(row, range(1, ASKING_RECORDS + 1), moment, tmp_path) as (scene, stored):
        for customer, task in scene.job_ids.items():
            assert scene.api("GET", f"/tasks/{task}")["steps"] == ASKING_RECORDS
            check_questions_kept_their_ids(scene, customer)
            check_notifications(scene, customer, stored[task])
