"""Run scenarios in a pool of processes, so that the caller keeps its own clocks and threads."""

import multiprocessing
import os
from collections import deque
from concurrent.futures import ProcessPoolExecutor
from unittest.mock import patch

from tests.sdk_simulation.runner import SDK, Runner

AHEAD = 3  # the scenarios per process that are submitted before their turn. They are wasted if the caller stops.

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
        submitted = deque()
        for scenario in scenarios:
            submitted.append((scenario, self._submit(scenario, False)))
            if len(submitted) >= AHEAD * self._jobs:
                first, future = submitted.popleft()
                yield first, future.result()
        for scenario, future in submitted:
            yield scenario, future.result()

    def _submit(self, scenario, keeps_events):
        # The pool starts its processes here. Sets of strings must have the same order in all of them.
        with patch.dict(os.environ, PYTHONHASHSEED="0"):
            return self._pool.submit(_run, scenario, keeps_events)


def _load(sdk):
    global _runner
    _runner = Runner(sdk)


def _run(scenario, keeps_events):
    return _runner.run(scenario, keeps_events=keeps_events)
