"""Jobs through runstate's Python SDK. Every setting but the concurrency and `--reuse-threads` has its default."""

import threading

import runstate
from ops.bench.framework.sdk_requests import on_request
from ops.bench.jobs.programs.protocol import CONCURRENCY, aecho, echo, run, serve_commands

jobs = runstate.queue("jobs", concurrency=CONCURRENCY)(echo)
async_jobs = runstate.queue("async-jobs", concurrency=CONCURRENCY)(aecho)
serial_jobs = runstate.queue("serial-jobs")(echo)


class RequestCounter:
    """Counts the HTTP requests of this process."""

    def __init__(self) -> None:
        self._requests = 0
        on_request(self._count)

    def _count(self) -> None:
        self._requests += 1

    def read(self) -> int:
        if not self._requests:
            raise RuntimeError("no request was counted: aiohttp no longer sends them with ClientRequest.send")
        return self._requests


def caller() -> None:
    serve_commands(
        gather=jobs.gather,
        gather_async=async_jobs.gather,
        gather_serial=serial_jobs.gather,
        gather_with_progress=lambda numbers: jobs.gather(numbers, progress=lambda done, total: None),
        call=jobs,
        count_requests=RequestCounter().read,
    )


def worker(*flags: str) -> None:
    threading.Thread(target=serve_commands, kwargs={"count_requests": RequestCounter().read}, daemon=True).start()
    runstate.serve(reuse_threads="--reuse-threads" in flags)


if __name__ == "__main__":
    run(caller, worker)
