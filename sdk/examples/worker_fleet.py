"""A producer sends jobs to a fleet of workers that share a concurrency limit.

    runstate up                                 # in one shell; paste its export lines into the others
    python sdk/examples/worker_fleet.py         # in two or more other shells: the workers
    python sdk/examples/worker_fleet.py send    # in one more shell: the producer, which finishes the run

Each worker runs up to four reviews at once. Every review holds one of five slots, so the whole fleet runs at most five.
If a review fails or its worker is killed, any free worker retries it. The workers exit when the run ends.
"""

import os
import random
import sys
import time
from typing import Any

import runstate

DOCUMENTS = [f"report-{number}.pdf" for number in range(30)]


@runstate.queue("reviews", slots="reviewers", attempts=10, concurrency=4)
def review(document: str) -> dict[str, Any]:
    """Review a document. The producer and the workers share this definition."""
    time.sleep(random.uniform(0.05, 0.3))
    if random.random() < 0.1:
        # Write the text and the newline together, so that output from different threads does not interleave.
        print(f"{document}: failed, will be retried\n", end="", flush=True)
        raise ValueError("simulated failure")
    print(f"{document}: reviewed\n", end="", flush=True)
    return {"worker": os.getpid()}


def work() -> None:
    print(f"worker {os.getpid()} started in run {runstate.run_id()}", flush=True)
    runstate.serve()


def send() -> None:
    jobs = [review.send(document) for document in DOCUMENTS]
    results = [job.result() for job in jobs]
    for worker in sorted({result["worker"] for result in results}):
        print(f"worker {worker} reviewed {sum(result['worker'] == worker for result in results)}")
    print(f"{len(results)} documents reviewed")
    runstate.finish()


if __name__ == "__main__":
    runstate.setup(slots={"reviewers": {"max": 5}})
    send() if "send" in sys.argv else work()
