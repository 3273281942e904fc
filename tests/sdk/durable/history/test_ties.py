"""Equal steps on different objects keep their own results in a replay."""

import asyncio
import uuid

import pytest

from runstate import RetryLater, step
from runstate.durable.history.rules import History, Record, Replay
from tests.sdk.durable.scene import Scene
from tests.sdk.limits.once.test_once_ignore import live
from tests.sdk.support.fixtures import cases


@pytest.mark.parametrize("case", cases("ties", "replays"), ids=lambda case: case["name"])
def test_matching(case):
    starts = [Record(n, "step", 0, {"key": f"a#{n}", **body}) for n, body in enumerate(case["starts"], 1)]
    replay = Replay(History(starts), 0)
    for count, call in enumerate(case["calls"], 1):
        traits = frozenset(call["traits"])
        key, start, _ = replay.match_call("a", traits)
        assert (key, start and start.number) == (f"a#{call['start'] or count}", call["start"])
        assert replay.guesses.is_refuted_by("a", traits, start) == call.get("refutes", False)
        replay.guesses.note("a", traits, start)


class Clinic:
    def __init__(self, name):
        self.name = name
        self.token = uuid.uuid4().hex
        self.status = "idle"
        self.requests = 0

    @step
    async def record(self):
        self.requests += 1
        self.status = "busy" if self.status == "idle" else "idle"
        return f"{self.name} {self.requests}"


@step(ignore="db")
async def query(db):
    return f"{db.name} 1"


@step
async def tool(ctx):
    return f"{ctx.deps} 1"


def closure(name):
    async def record():
        return f"{name} 1"

    return step(record)()


CALLS = {
    "self": lambda name: Clinic(name).record(),
    "ignored": lambda name: query(Clinic(name)),
    "context": lambda name: tool(live(name)),
    "closure": closure,
}


def seen_in_two_passes(scene, program):
    seen = []

    async def twice():
        seen.append(await program(not seen))
        if len(seen) == 1:
            raise RetryLater(0)

    assert scene.run(twice, attempts=1) is None
    return seen


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_parallel_calls_in_another_order_keep_their_results(client, name, call):
    async def program(is_first):
        names = ["globex", "acme"] if is_first else ["acme", "globex"]
        return dict(zip(names, await asyncio.gather(*map(call, names)), strict=True))

    assert seen_in_two_passes(Scene(client, name), program) == [{"acme": "acme 1", "globex": "globex 1"}] * 2


def test_object_that_its_steps_change_resumes(client, name):
    async def program(_):
        clinic = Clinic("acme")
        return [await asyncio.create_task(clinic.record()) for _ in range(3)]

    assert seen_in_two_passes(Scene(client, name), program) == [["acme 1", "acme 2", "acme 3"]] * 2


def test_order_decides_in_a_routine_without_branches(client, name):
    async def program(is_first):
        return [await Clinic(replica).record() for replica in (["east", "west"] if is_first else ["west", "east"])]

    assert seen_in_two_passes(Scene(client, name), program) == [["east 1", "west 1"]] * 2


def test_job_fails_if_a_call_has_got_the_record_of_another_object(client, name):
    scene = Scene(client, name)

    async def program():
        if scene.first_time("pass"):
            await asyncio.gather(Clinic("globex").record())
            raise RetryLater(0)
        await scene.act(await asyncio.gather(Clinic("acme").record(), Clinic("globex").record()))

    assert "step 'record' has equal calls on different objects" in scene.run(program, attempts=1)
    assert scene.effects == []
