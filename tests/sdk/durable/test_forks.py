"""Find a job that has succeeded, export it, and fork it from a step."""

import asyncio
import json
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

import runstate
from runstate import ConfigError, ConflictError, NotFoundError, step
from runstate.durable.history import job_file
from runstate.durable.history.content import read_bodies, read_contents
from runstate.testing import server
from tests.sdk.durable.scene import Scene, wait_for
from tests.sdk.support.fixtures import FOLDER
from tests.sdk.support.workers import serving

LARGE = "Grüße 😀 " * 10_000


@dataclass
class Page:
    text: str


@pytest.fixture
def cluster():
    with server() as started:
        yield started


@pytest.fixture
def scene(cluster, name, tmp_path):
    return Scene(cluster.client(build="old", payload_store=tmp_path), name)


def number_of(scene, name):
    return next(each.number for each in scene.job.steps() if each.name == name)


def test_jobs_are_found_by_label_time_state_and_build_in_the_current_run(scene):
    grade = scene.client.queue("grade", lambda text: text)
    customer = scene.client.child(key="acme")
    with runstate.use(customer):
        scene.job = grade.send("The charger melted")
    scene.finish()
    other = grade.send("Another CHARGER", delay="1h")

    def found(**filters):
        return [each.job.id for each in grade.jobs(**filters)]

    assert found(search="charger", since="1h") == [other.id, scene.job.id]
    assert found(state="delayed") == found(limit=1) == [other.id]
    assert found(build="old") == found(state="succeeded") == [scene.job.id]
    assert found(state="waiting") == found(until=datetime(2020, 1, 1, tzinfo=UTC)) == []
    with runstate.use(customer):
        (own,) = grade.jobs(search="charger")
    assert (own.label, own.build, own.job.result()) == ("The charger melted", "old", "The charger melted")
    with pytest.raises(ConfigError, match="state: must be one of"):
        grade.jobs(state="done")


@pytest.mark.parametrize("has_ended", [False, True], ids=["active run", "ended run"])
def test_fork_replays_the_earlier_calls_and_runs_the_rest_as_another_job(scene, has_ended):
    rubric = ["lenient"]
    look_up = scene.client.once(lambda: scene.effects.append("look up"), name="look_up")
    publish = step(lambda: runstate.context().key, name="publish")

    async def program():
        with runstate.use(part := scene.client.child("research")):
            await asyncio.to_thread(look_up)
            draft = await scene.ask("draft")
            await scene.act("check")
            grade = await scene.ask(rubric[0])
            identity = [runstate.context().job_id, await part.arun_id(), await asyncio.to_thread(publish)]
        await part.afinish()
        return [draft, grade], identity

    with runstate.use(request := scene.client.child("request", key="r1")):
        scene.start(program, agent=True, keep_history="7d")
    replies, identity = scene.finish()
    if has_ended:
        request.finish()
    rubric[0] = "strict"
    original = scene.job
    scene.job = original.fork(from_step=[each.number for each in original.steps() if each.kind == "model"][1])
    new_replies, new_identity = scene.finish()
    assert (replies, new_replies) == (["draft-1", "lenient-2"], ["draft-1", "strict-3"])
    assert (scene.effects, new_identity[0]) == (["look up", "check"], scene.job.id)
    assert set(identity).isdisjoint(new_identity)
    assert original.result() == [replies, identity]


def test_fork_has_its_own_sub_agents_and_stream_and_undoes_only_its_own_steps(scene):
    undone = []
    writer = scene.client.agent("writer", lambda text: scene.effects.append(text) or runstate.context().job_id)

    async def program():
        earlier = await writer.asend("outline")
        await scene.act("reserve")
        await scene.act("charge")
        scene.sub_agents = [await earlier.aresult(), await writer.acall("draft")]
        if not scene.first_time("success"):
            raise runstate.NonRetryableError("no seats")

    queue = scene.start(program, agent=True, keep_history="7d", stream=True)
    queue.on_failure(lambda failure: undone.append([each.number for each in failure.steps]), undo=True)
    scene.finish()
    before = scene.sub_agents
    charge = [each.number for each in scene.job.steps() if each.name == "act"][1]
    pieces = list(scene.job.stream())
    fork = scene.job.fork(from_step=charge)
    with serving(scene.client):
        assert [piece.kind for piece in fork.stream()] == ["incomplete"]
        wait_for(lambda: undone)
    assert (scene.sub_agents[0] == before[0], scene.sub_agents[1] == before[1]) == (True, False)
    assert (min(undone[0]), list(scene.job.stream())) == (charge, pieces)


def test_fork_asks_again_unless_it_may_keep_the_answer(scene):
    async def program():
        return await scene.act(f"refund {await runstate.aask('Refund?')}")

    scene.start(program, keep_history="7d")
    scene.pause()
    scene.job.questions()[0].answer("$40")
    scene.finish()
    original = scene.job
    refund = number_of(scene, "act")
    with pytest.raises(ConflictError, match="keep_answers") as refusal:
        original.fork(from_step=refund)
    scene.job = original.fork(from_step=refund, keep_answers=True)
    assert scene.finish() == "did refund $40"
    scene.job = original.fork(from_step=refusal.value.details["step"])
    scene.pause()
    assert [each.data for each in scene.job.questions()] == ["Refund?"]


@pytest.mark.usefixtures("replay_clock", "short_stall")
def test_fork_that_diverges_fails_instead_of_waiting_for_the_old_build(scene, cluster):
    async def program(first="look up"):
        return [await scene.act(first), await scene.work("answer", 0)]

    scene.run(program, keep_history="7d")
    scene.job = scene.job.fork(from_step=scene.job.steps()[-1].number)
    scene.client = cluster.client(build="new")
    scene.deploy(lambda: program("screen"), replay_timeout=0.2)
    assert "DivergedError" in scene.finish()


def test_replay_of_a_handler_does_not_fork_again(scene):
    source = scene.client.queue("source", lambda _: 1 / 0, attempts=1)
    scene.job = failed = source.send("ticket")
    scene.finish()

    async def program():
        await failed.afork(from_step=1)
        if scene.first_time("attempt"):
            raise TimeoutError

    scene.run(program)
    assert [each.fork_of for each in source.jobs()] == [failed.id, None]


def test_export_has_the_values_that_a_replay_reads_from_the_payload_store(scene, tmp_path):
    writer = scene.client.agent("writer", lambda text: f"{text} written")

    @step
    async def read() -> Page:
        return Page(f"{LARGE} read")

    async def program():
        return [len((await read()).text), len(await writer.acall(LARGE)), len(await runstate.areceive("more")), LARGE]

    scene.job = scene.deploy(program, keep_history="7d").send(f"{LARGE} input")
    scene.job.send("more", f"{LARGE} sent")
    result = scene.finish()
    file = scene.job.export(tmp_path / "job.json")
    assert job_file.read(tmp_path / "job.json") == file
    values = [f"{LARGE} input", {"text": f"{LARGE} read"}, f"{LARGE} written", f"{LARGE} sent", result]
    assert sorted(map(json.dumps, file["payloads"].values())) == sorted(map(json.dumps, values))
    assert file.keys() >= job_file.read(FOLDER / "exported-job.json").keys()


def test_export_and_fork_name_keep_history_and_stay_within_a_run(scene):
    queue = scene.start(lambda: scene.act("refund"))
    scene.finish()
    foreign = queue.job(scene.job.id, within=scene.client.child(key="globex"))
    for job, error, text in [(scene.job, ConflictError, "keep_history"), (foreign, NotFoundError, "not found")]:
        with pytest.raises(error, match=text):
            job.export()
        with pytest.raises(error, match=text):
            job.fork(from_step=1)


def test_exported_job_of_format_1_opens():
    file = job_file.read(FOLDER / "exported-job.json")
    contents = read_contents(file["records"], file["messages"]).values()
    assert [each["result"] for each in contents if "question" in each] == [True]
    (stored,) = (body["stored"] for body in read_bodies(file["records"], ["outcome"]) if "stored" in body)
    assert file["payloads"][stored["$runstate.payload"]["sha256"]]["text"].startswith("Order A-1")


def test_exported_job_of_the_typescript_sdk_opens():
    file = job_file.read(FOLDER / "exported-job-typescript.json")
    contents = read_contents(file["records"], file["messages"]).values()
    assert (file["input"], file["job"]["outcome"]) == ("Grüße 😀", "draft-1")
    assert "did look up" in [each.get("result") for each in contents]


@pytest.mark.parametrize(("text", "cause"), [("[", "not an"), ("{}", "not an"), ('{"exportedJob": 2}', "format 2")])
def test_other_files_are_refused(tmp_path, text, cause):
    (path := tmp_path / "job.json").write_text(text)
    with pytest.raises(ConfigError, match=cause):
        job_file.read(path)
