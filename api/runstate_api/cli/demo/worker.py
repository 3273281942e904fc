"""A demo worker, written with the public SDK. Only the model is simulated.

The `append_record` calls are not needed for coordination. They let the demo check the cluster's accounts.
"""

import logging
import random
import secrets
import threading
import time
from decimal import Decimal
from pathlib import Path

import runstate
from runstate_api.cli.demo.records import CallFinished, CallStarted, Grant, append_record
from runstate_api.cli.demo.workload import BUDGET, CALLS_PER_JOB, LEASE_SECONDS, QUEUE, QUOTA, RESERVE_USD, STUCK_JOB

USD_PER_TOKEN = Decimal("0.00000125")


def work(record_path: Path) -> None:
    """Process jobs until SIGTERM. The cluster's address and key come from the environment."""

    @runstate.budget(BUDGET, reserve=RESERVE_USD, cost=lambda call: call.usd)
    def ask_model(job: int, call: int) -> CallFinished:
        return _simulate_model_call(job, call, record_path)

    @runstate.step
    def take_turn(job: int, call: int) -> str:
        requested_at = time.monotonic()
        runstate.take(QUOTA)
        append_record(record_path, Grant(requested_at, time.monotonic()))
        return ask_model(job, call).answer

    @runstate.queue(QUEUE, durable=True, lease=LEASE_SECONDS)
    def summarize(job: int) -> str:
        answers = [take_turn(job, call) for call in range(1, CALLS_PER_JOB + 1)]
        return answers[-1]

    logging.basicConfig()
    runstate.serve()


def _simulate_model_call(job: int, call: int, record_path: Path) -> CallFinished:
    """Return an answer that is unique to this call, at a random cost well below one cent."""
    stuck = (job, call) == (STUCK_JOB, CALLS_PER_JOB) and _create_new(record_path.with_name("stuck"))
    append_record(record_path, CallStarted(record_path.stem, job, call, stuck))
    if stuck:
        threading.Event().wait()
    time.sleep(random.uniform(0.05, 0.15))
    finished = CallFinished(job, f"summary {secrets.token_hex(8)}", random.randint(100, 900) * USD_PER_TOKEN)
    append_record(record_path, finished)
    return finished


def _create_new(path: Path) -> bool:
    """Create a file, and return whether this process was the first to do so."""
    try:
        path.touch(exist_ok=False)
    except FileExistsError:
        return False
    return True
