"""A queue of workflows with a step for each call. A row's ID lets a later run find its workflow."""

import asyncio
import json
import time

import sqlalchemy
from dbos import DBOS, DBOSClient

from ops.bench.batch.programs import work
from ops.bench.jobs.programs import dbos_setup
from ops.bench.jobs.programs.protocol import report_ready, run

_QUEUE_POLL_SECONDS = 0.05
_RESULT_POLL_SECONDS = 0.2
_ENQUEUE = sqlalchemy.text(
    "SELECT dbos.enqueue_workflow(workflow_name => 'grade', queue_name => 'grades', workflow_id => key, "
    "positional_args => ARRAY[value]) FROM json_each(CAST(:rows AS json))"
)


def caller(url: str) -> None:
    engine = sqlalchemy.create_engine(sqlalchemy.make_url(url).set(drivername="postgresql+psycopg"))
    client = DBOSClient(system_database_engine=engine, application_name=dbos_setup.APPLICATION)

    def grade(name: str, reviews: list[str]) -> list[tuple[int, str]]:
        rows = {f"{name}-{index}": review for index, review in enumerate(reviews)}
        with engine.begin() as connection:
            connection.execute(_ENQUEUE, {"rows": json.dumps(rows)})
        while client.list_workflows(status=["ENQUEUED", "PENDING"], limit=1, load_input=False):
            time.sleep(_RESULT_POLL_SECONDS)
        ended = client.list_workflows(workflow_ids=list(rows), load_input=False)
        return [(int(each.workflow_id.removeprefix(f"{name}-")), each.output) for each in ended]

    work.serve_batches(grade=grade)


def worker(url: str) -> None:
    dbos_setup.configure(url, threads=16)
    chat = DBOS.step(name="chat")(work.connect())
    look_up = DBOS.step(name="look_up")(work.look_up)

    async def grade(review: str) -> str:
        return await work.grade(review, chat, look_up)

    async def serve() -> None:
        DBOS.workflow(name="grade")(grade)
        DBOS.launch()
        limits = {"worker_concurrency": work.CONCURRENCY, "polling_interval_sec": _QUEUE_POLL_SECONDS}
        await DBOS.register_queue_async("grades", **limits)
        report_ready()
        await asyncio.Event().wait()

    asyncio.run(serve())


if __name__ == "__main__":
    run(caller, worker)
