"""`serve(check_replay=True)` and `check_replay()`."""

import asyncio
import itertools
import logging
import threading
from contextlib import suppress

import pytest
from pydantic import BaseModel

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import AuthError, ConfigError, RetryLater, Runstate, TaskFailedError, areceive, job_version, step
from runstate._core.runtime.loop import run_sync
from runstate.durable.history.divergence import NO_MODEL_CALL
from tests.sdk.durable.scene import PATIENT, STUCK, until, wait_for
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("replay_clock", "short_stall")


def checked(scene):
    """Return the result of the scene's job on a worker that checks it, or the text of its failure."""
    with serving(scene.client, check_replay=True):
        try:
            return scene.job.result(HANG_SECONDS)
        except TaskFailedError as error:
            return str(error)


def test_a_checked_job_runs_its_handler_twice_but_nothing_else(scene):
    starts, client = [], scene.client
    look_up = client.once(scene._act, name="look_up")

    async def program():
        starts.append(runstate.context().job_id)
        await client.aemit("progress")
        await scene.agent("ticket")
        result = [await look_up("customer"), await areceive("ok")]
        await client.afinish()
        return result

    scene.start(program)
    scene.job.send("ok", True)
    assert checked(scene) == ["did customer", True]
    assert (starts, len(scene.effects), scene.paid) == ([scene.job.id] * 2, 4, [4, 0])
    assert [event.type for event in scene.job.events()] == ["progress"]


def test_a_synchronous_job_fails_if_its_replay_returns_another_result(client, name):
    seats = itertools.count(1)
    job = client.queue(name, lambda _: {"seat": next(seats)}, durable=True).send("ticket")
    expected = r'DivergedError: check_replay: .* returns \{"seat":2\} instead of \{"seat":1\}'
    with serving(client, check_replay=True), pytest.raises(TaskFailedError, match=expected):
        job.result(HANG_SECONDS)
    assert job.status().attempt == 1


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda scene, start: scene.act(start), "did not repeat step 'act' (record 1)"),
        (lambda scene, start: scene.ask("draft", f"{start}"), "did not repeat the call of model 'gpt-4o' (record 1)"),
        (lambda scene, start: scene.act(1) if start else asyncio.sleep(0), "comes to step 'act', which has no record"),
        (lambda scene, start: scene.work("x", 0 / (1 - start)), "raises ZeroDivisionError"),
    ],
    ids=["step", "tail", "further step", "error"],
)
def test_a_job_fails_if_its_replay_diverges(scene, call, expected):
    starts = itertools.count()
    scene.start(lambda: call(scene, next(starts)), **STUCK)
    assert expected in checked(scene)
    assert len(scene.effects) + scene.paid[0] <= 1


def test_a_model_call_that_is_cancelled_both_times_passes(scene):
    async def program():
        call = asyncio.ensure_future(scene.ask("slow", hang=True))
        await until(lambda: scene.paid[0])
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(call, 0.2)
        return "gave up"

    scene.start(program)
    assert (checked(scene), scene.paid) == ("gave up", [1, 0])


def test_a_job_that_cannot_be_checked_succeeds_with_a_warning(scene, caplog):
    scene.start(lambda: scene.client.atogether("all", 1))
    assert checked(scene) is None
    assert f"cannot check job {scene.job.id}" in caplog.text


# ---------------------------------------------------------------------- before a deploy


def deploy(scene, program, **options):
    """Check the scene's job with another handler, and a key that can only read."""

    async def handle(_):
        return await program()

    with reader(scene.client) as other:
        other.queue(scene.name, handle, durable=True, **PATIENT | options)
        return other.check_replay(progress=False)


def reader(client, permissions=("read", "content")):
    space = client._space
    key = run_sync(space.request("POST", "/keys", {"permissions": permissions})).body["key"]
    return Runstate(endpoints=space.session.config.endpoints, api_key=key, space_id=space.id, run="elsewhere")


def park(scene, program, **options):
    scene.start(program, **options)
    scene.pause()


def causes(problems):
    return [each.cause for each in problems]


def test_a_check_passes_safe_changes_and_leaves_the_job_as_it_was(scene, caplog):
    async def program():
        await scene.agent("ticket")
        await areceive("ok")
        if scene.again:
            await scene.act("after the wait")

    park(scene, program)
    before, scene.again = (scene.job.status(), scene.job.steps(), list(scene.effects)), True
    report = deploy(scene, program)
    assert (bool(report), report.passed, report.versions) == (True, 1, {scene.name: {1: 1}})
    assert (scene.job.status(), scene.job.steps(), scene.effects) == before
    assert (scene.paid[1], [each for each in caplog.records if each.levelno >= logging.WARNING]) == (0, [])


def test_a_check_reports_a_change_with_its_cause(scene):
    async def program(user):
        await scene.act(await scene.ask("draft", user))
        await areceive("ok")

    park(scene, lambda: program("Ticket 17"))
    report = deploy(scene, lambda: program("Ticket: 17"))
    (problem,) = report.diverged
    assert (report.ok, report.passed, problem.job_id, problem.queue) == (False, 0, scene.job.id, scene.name)
    assert problem.cause.endswith("The call that came instead differs in: message 1 (user).")


@pytest.mark.parametrize("change", [None, "step", "error"])
def test_a_check_enters_each_of_several_waiting_steps(scene, change):
    @step
    async def approve(who):
        if scene.again and who == "legal" and change:
            await asyncio.sleep(0.3)  # the other branch has reached its wait
            await scene.act("log" if change == "step" else 1 / 0)
        await areceive(who)
        scene.effects.append("paid")

    async def program():
        await asyncio.gather(approve("finance"), approve("legal"))

    park(scene, program)
    scene.job.send("other", True)
    scene.again = True
    expected = {
        "step": "did not repeat the wait for 'legal'",
        "error": "raises ZeroDivisionError before",
    }
    report = deploy(scene, program)
    assert [expected[change] in cause for cause in causes(report.diverged)] == [True] * bool(change)
    assert (report.unchecked, scene.effects) == ([], [])


@pytest.mark.parametrize("where", ["handler", "step", "step without records"])
def test_a_check_never_runs_the_code_after_the_last_record_of_a_running_job(scene, where):
    async def pay():
        if where != "step without records":
            await areceive("ok")
        scene.effects.append("paid")
        await scene.crash()

    program = pay if where == "handler" else step(pay)
    scene.start(program)
    scene.job.send("ok", True)
    with serving(scene.client, shutdown_timeout=0):
        wait_for(lambda: scene.effects)
        assert deploy(scene, program).passed == 1
    assert scene.effects == ["paid"]


def test_a_check_tries_versions_and_counts_the_jobs_of_each(scene):
    async def program(since):
        await scene.act("new" if job_version() >= since else "old")
        await areceive("ok")

    jobs = []
    for version, since in [(1, 2), (1, 1), (2, 2)]:  # the second deploy has forgotten its version
        queue = scene.client.queue(scene.name, lambda _, since=since: program(since), durable=True, version=version)
        jobs.append(queue.send(len(jobs)))
        with serving(scene.client):
            wait_for(lambda: jobs[-1].status().state == "delayed")
    report = deploy(scene, lambda: program(2), version=2, **STUCK)
    assert (report.passed, report.versions) == (3, {scene.name: {1: 1, 2: 2}})
    rolled_back = deploy(scene, lambda: program(2), **STUCK)
    assert [each.job_id for each in sorted(rolled_back.diverged, key=lambda each: each.job_id)] == [
        job.id for job in jobs[1:]
    ]
    assert "it waits for a worker with at least version 2." in causes(rolled_back.diverged)


def test_a_check_reports_an_input_that_no_longer_fits(scene):
    class Ticket(BaseModel):
        text: str

    def handle(ticket: Ticket):
        pass

    park(scene, lambda: areceive("ok"))
    scene.client.queue(scene.name, handle, durable=True)
    (cause,) = causes(scene.client.check_replay(progress=False).diverged)
    assert "ValidationError" in cause


def test_a_check_takes_no_capacity_and_reads_stored_results(client, name):
    ran = []

    def define(program):
        look_up = program.once(lambda: ran.append("once") or "acme", name="look_up")

        @program.budget(name, limit="10", reserve="1")
        @program.slots(name, max=1)
        def handle(_):
            runstate.report_cost("0.5")
            with program.limit(name, max=1, per="1h", cost="reported") as block:
                block.report_units(1)
            program.sleep("nap", 0)
            program.emit("progress")
            step(ran.append, name="note")(look_up())
            runstate.receive("ok")

        return program.queue(name, handle, durable=True)

    job = define(client).send("ticket")
    with serving(client):
        wait_for(lambda: job.status().state == "delayed")
    with reader(client) as other:
        define(other)
        assert (other.check_replay(progress=False).passed, ran) == (1, ["once", "acme"])


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        (lambda scene: scene.client.atogether("all", 1), "its handler sends PUT /barriers/by-name/all outside a step"),
        (lambda scene: scene.client.once(scene._act, name="new")("x"), "needs a new result of once 'new'"),
        (lambda scene: scene.http.post("http://provider.test/v1/files"), "its handler uses POST /v1/files"),
        (lambda scene: asyncio.sleep(600), "makes no progress before the wait for 'ok' (record 1)"),
        (lambda scene: postpone(), "pauses before the wait for 'ok' (record 1)"),
    ],
    ids=["write", "once", "upload", "slow", "postponed"],
)
def test_a_job_is_unchecked_if_its_replay_must_stop_early(scene, action, expected):
    async def program():
        await action(scene)
        await areceive("ok")

    park(scene, lambda: areceive("ok"))
    report = deploy(scene, program, **(STUCK if "no progress" in expected else {}))
    assert (report.ok, report.diverged, scene.effects) == (False, [], [])
    assert expected in report.unchecked[0].cause


async def postpone():
    raise RetryLater(0)


def test_a_check_shows_its_progress_and_limits_its_concurrency(client, name, capsys):
    running, most, lock = set(), [0], threading.Lock()

    def handle(number):
        with lock:
            running.add(number)
            most[0] = max(most[0], len(running))
        try:
            runstate.receive("ok" if number else f"ok {len(deploys)}")
        finally:
            running.discard(number)

    deploys = []
    queue = client.queue(name, handle, durable=True, concurrency=4)
    jobs = [queue.send(number) for number in range(6)]
    with serving(client):
        wait_for(lambda: all(job.status().state == "delayed" for job in jobs))
    queue.send("not begun")
    jobs[-1].cancel()
    deploys.append(1)
    most[0] = 0
    client.check_replay(concurrency=2)
    assert most[0] <= 2
    assert capsys.readouterr().err.replace("check_replay: ", "").splitlines() == [
        "replaying the unfinished jobs. This runs their handlers' code, including tools that are not steps",
        f"job {jobs[0].id} of queue {name!r} would not resume: the handler did not repeat the wait for 'ok 0' (record "
        f"1). It came to the wait for 'ok 1' instead. {NO_MODEL_CALL}",
        f"jobs of queue {name!r}: 5 of version 1",
        "4 passed, 1 diverged, 0 unchecked",
        "keep the code without RUNSTATE_BUILD for 1 job",
        'with RUNSTATE_BUILD, such jobs wait for their build. See "Deploying changes" in the manual',
    ]


def test_a_check_needs_a_durable_queue_and_the_permission_content(scene):
    park(scene, lambda: areceive("ok"))
    with reader(scene.client, ["work", "read"]) as other:
        other.queue(scene.name, print)
        with pytest.raises(ConfigError, match="check_replay: no queue has durable=True"):
            other.check_replay()
        other.queue(scene.name, print, durable=True)
        with pytest.raises(AuthError, match="lacks the permission `content`"):
            other.check_replay(progress=False)
