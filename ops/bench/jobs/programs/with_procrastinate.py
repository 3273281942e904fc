"""Jobs through procrastinate on PostgreSQL. LISTEN/NOTIFY wakes the worker.

procrastinate stores no results and cannot wait for a job. The caller therefore polls the job table, and reads back the
argument of each job that succeeded in place of its result.
"""

import time
from typing import Any

import procrastinate
import psycopg
import uvloop

from ops.bench.jobs.programs.protocol import CONCURRENCY, aecho, echo, report_ready, run, serve_commands

# Frequent polls would add to the CPU time of a gather, and rare ones to the latency of a single job.
_GATHER_POLL_SECONDS = 0.02
_CALL_POLL_SECONDS = 0.001
# Enough that the next fetch does not wait for the commits of finished jobs.
_CONNECTIONS = 8

_UNFINISHED = "SELECT 1 FROM procrastinate_jobs WHERE id = ANY(%s) AND status IN ('todo', 'doing') LIMIT 1"
_SUCCEEDED = "SELECT args->'number' FROM procrastinate_jobs WHERE id = ANY(%s) AND status = 'succeeded' ORDER BY id"


def caller(url: str) -> None:
    app = _create_app(procrastinate.SyncPsycopgConnector(conninfo=url))
    with app.open(), psycopg.connect(url, autocommit=True) as connection:

        def wait(ids: list[int], poll_seconds: float) -> None:
            while connection.execute(_UNFINISHED, [ids]).fetchone():
                time.sleep(poll_seconds)

        def gather(task: str, numbers: list[int]) -> list[int]:
            ids = app.tasks[task].batch_defer(*({"number": number} for number in numbers))
            wait(ids[-1:], _GATHER_POLL_SECONDS)  # jobs start in order, and polling one row is cheaper
            wait(ids, _CALL_POLL_SECONDS)
            return [number for (number,) in connection.execute(_SUCCEEDED, [ids])]

        def call(number: int) -> int:
            job = app.tasks["echo"].defer(number=number)
            wait([job], _CALL_POLL_SECONDS)
            [(succeeded,)] = connection.execute(_SUCCEEDED, [[job]])
            return int(succeeded)

        serve_commands(
            gather=lambda numbers: gather("echo", numbers),
            gather_async=lambda numbers: gather("aecho", numbers),
            call=call,
        )


def worker(url: str) -> None:
    async def work() -> None:
        app = _create_app(
            procrastinate.PsycopgConnector(conninfo=url, min_size=_CONNECTIONS, configure=_enable_autocommit)
        )
        async with app.open_async():
            # Do not analyze the new tables: the statistics of an empty queue make every fetch much slower.
            await app.schema_manager.apply_schema_async()
            report_ready()
            await app.run_worker_async(concurrency=CONCURRENCY)

    uvloop.run(work())


async def _enable_autocommit(connection: Any) -> None:
    """Save the round trips of BEGIN and COMMIT. Each of the worker's transactions is one statement."""
    await connection.set_autocommit(True)


def _create_app(connector: Any) -> Any:
    app = procrastinate.App(connector=connector)
    app.task(name="echo")(echo)
    app.task(name="aecho")(aecho)
    return app


if __name__ == "__main__":
    run(caller, worker)
