"""A replay gets the same from a handle with `within` as the first run did."""

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import NotFoundError, areceive, use
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("replay_clock")


@pytest.fixture
def finished(scene):
    """A queue, and the ID of a job of the customer acme that has succeeded."""
    queue = scene.client.queue(f"{scene.name} notes", str.upper)
    with serving(scene.client), use(scene.client.child(key="acme")):
        job = queue.send("notes")
        job.result(HANG_SECONDS)
    return queue, job.id


def test_recorded_result_answers_no_handle_of_another_run(scene, finished):
    queue, id = finished

    async def read(customer):
        try:
            return await queue.job(id, within=scene.client.child(key=customer)).aresult()
        except NotFoundError:
            return "not found"

    async def program():
        seen = [await read(customer) for customer in ("globex", "acme", "globex")]
        await scene.act(seen)
        await areceive("ok")
        return seen

    expected = ["not found", "NOTES", "not found"]
    assert scene.restart(program, approve=True) == expected
    assert scene.effects == [expected, "|"]


def test_recorded_result_outlives_its_job_and_its_run(scene, finished):
    queue, id = finished

    async def program():
        notes = await queue.job(id, within=scene.client.child(key="acme")).aresult()
        await scene.act(notes)
        await areceive("ok")
        return notes

    scene.start(program)
    scene.pause()
    acme = scene.client.child(key="acme")
    acme.finish()
    acme.purge()
    scene.job.send("ok", True)
    assert (scene.finish(), scene.effects) == ("NOTES", ["NOTES"])
