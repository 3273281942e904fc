"""A job without a history derives the keys of the jobs that it sends from its first ID, which an import must keep."""

from tests.api.cli.export.test_jobs import locate, post, tasks
from tests.api.cli.export.test_jobs import move as move
from tests.api.support.server import served


@served
async def test_a_job_that_has_sent_another_keeps_its_origin(api, move):
    where = await locate(api)
    lead = (await post(api, "/tasks", where, taskKey="lead"))["taskId"]
    await post(api, "/tasks", where, taskKey="sent", parentId=lead)
    await move(api)
    assert {key: task.get("originId") for key, task in (await tasks(api)).items()} == {"lead": lead, "sent": None}
