"""Jobs through a DBOS queue on PostgreSQL. A job is a workflow without steps, which is the least that DBOS records."""

import functools
import threading
import time
from typing import Any

import sqlalchemy
from dbos import DBOS, DBOSClient

from ops.bench.jobs.programs import dbos_setup
from ops.bench.jobs.programs.protocol import CONCURRENCY, aecho, echo, report_ready, run, serve_commands

_QUEUE = "jobs"
# The worker polls its queue and the caller polls for results, both once a second by default. Frequent polls would add
# to the CPU time of a gather, and rare ones to the latency of a single job, so each has its own intervals.
_GATHER_QUEUE_POLL_SECONDS = 0.05
_GATHER_RESULT_POLL_SECONDS = 0.02
_CALL_QUEUE_POLL_SECONDS = 0.005
_CALL_RESULT_POLL_SECONDS = 0.002

# DBOS's SQL function enqueues all jobs in one statement, which costs less than `enqueue_in_transaction` for each.
_ENQUEUE = sqlalchemy.text(
    "SELECT dbos.enqueue_workflow(workflow_name => :workflow, queue_name => :queue, "
    "positional_args => ARRAY[to_json(number)]) FROM unnest(CAST(:numbers AS integer[])) AS number"
)


def caller(url: str) -> None:
    engine = sqlalchemy.create_engine(sqlalchemy.make_url(url).set(drivername="postgresql+psycopg"))
    client = DBOSClient(system_database_engine=engine, application_name=dbos_setup.APPLICATION)

    @functools.lru_cache(maxsize=1)
    def set_queue_poll(seconds: float) -> None:
        """Change the interval if it differs from the last one. A warm-up pays for the change."""
        client.register_queue(_QUEUE, polling_interval_sec=seconds)

    def gather(workflow: str, numbers: list[int]) -> list[Any]:
        set_queue_poll(_GATHER_QUEUE_POLL_SECONDS)
        with engine.begin() as connection:
            ids = list(connection.scalars(_ENQUEUE, {"workflow": workflow, "queue": _QUEUE, "numbers": numbers}))
        # Reading all results at once costs much less than `get_result` on each handle.
        client.retrieve_workflow(ids[-1]).get_result(polling_interval_sec=_GATHER_RESULT_POLL_SECONDS)
        while client.list_queued_workflows(limit=1, load_input=False):
            time.sleep(_GATHER_RESULT_POLL_SECONDS)
        results = {row.workflow_id: row.output for row in client.list_workflows(workflow_ids=ids, load_input=False)}
        return [results[workflow_id] for workflow_id in ids]

    def call(number: int) -> Any:
        set_queue_poll(_CALL_QUEUE_POLL_SECONDS)
        handle: Any = client.enqueue({"queue_name": _QUEUE, "workflow_name": "echo"}, number)
        return handle.get_result(polling_interval_sec=_CALL_RESULT_POLL_SECONDS)

    serve_commands(
        gather=lambda numbers: gather("echo", numbers),
        gather_async=lambda numbers: gather("aecho", numbers),
        call=call,
    )


def worker(url: str) -> None:
    dbos_setup.configure(url, threads=CONCURRENCY)
    DBOS.workflow(name="echo")(echo)
    DBOS.workflow(name="aecho")(aecho)
    DBOS.launch()
    # With `worker_concurrency`, each poll would start only that many jobs.
    DBOS.register_queue(_QUEUE, polling_interval_sec=_GATHER_QUEUE_POLL_SECONDS)
    report_ready()
    threading.Event().wait()


if __name__ == "__main__":
    run(caller, worker)
