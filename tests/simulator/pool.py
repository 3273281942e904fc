"""Run scenarios in a pool of processes, so that the caller keeps its own clocks and threads."""

import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor
from itertools import islice
from unittest.mock import patch

from tests.simulator.runner import SDK, Runner

BATCH = 40  # scenarios per process that are submitted at once, so that a caller can stop early

_runner = None


class Simulator:
    """A context manager. `sdk` is the folder of the Python SDK that its workers use."""

    def __init__(self, jobs=1, sdk=SDK):
        self._jobs = jobs
        self._pool = ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn"), _load, (sdk,))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._pool.shutdown(cancel_futures=True)

    def run(self, scenario, *, keeps_events=False):
        """Return the `Outcome` of a scenario."""
        return self._submit(scenario, keeps_events).result()

    def run_all(self, scenarios):
        """Yield each scenario with its outcome, in their order."""
        scenarios = iter(scenarios)
        while batch := list(islice(scenarios, BATCH * self._jobs)):
            futures = [self._submit(scenario, False) for scenario in batch]
            try:
                yield from ((scenario, future.result()) for scenario, future in zip(batch, futures, strict=True))
            finally:
                for future in futures:
                    future.cancel()

    def _submit(self, scenario, keeps_events):
        # The pool starts its processes here. Sets of strings must have the same order in all of them.
        with patch.dict(os.environ, PYTHONHASHSEED="0"):
            return self._pool.submit(_run, scenario, keeps_events)


def _load(sdk):
    global _runner
    _runner = Runner(sdk)


def _run(scenario, keeps_events):
    return _runner.run(scenario, keeps_events=keeps_events)
