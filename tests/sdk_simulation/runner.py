"""Load the simulator once, and run each scenario in a fork, which leaves nothing behind.

Loading replaces the clocks and the threads of the calling process, which can then do little else.
"""

import base64
import faulthandler
import gc
import hashlib
import importlib
import json
import os
import re
import signal
import sys
import tempfile
import traceback
import zlib
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path

from tests.sdk_simulation.scenarios import BILLING, BOOKING, CUSTOMERS
from tests.sdk_simulation.world import patches
from tests.sdk_simulation.world.kernel import BEGIN, KERNEL

SDK = Path(__file__).parents[2] / "sdk"
PRELOADED_WORKERS = 4  # one, and one more for each incident. Only those for leftovers are loaded during a run.
REAL_SECONDS_MAX = 120  # for one run, in case something blocks outside the kernel


@dataclass
class Outcome:
    """What a run has found.

    Attributes:
        requests: The number of the last request at which an incident can happen.
        digest: A hash of every event, with its time.
        report: Lines on the jobs, the operator and the handlers, if there are problems.
        events: A line for each event, on request.
        cpu_seconds: What the run has cost.
    """

    problems: list[str]
    requests: int = 0
    digest: str = ""
    report: list[str] = field(default_factory=list)
    events: list[str] = field(default_factory=list)
    cpu_seconds: float = 0.0


class Runner:
    """Runs scenarios. Its Python workers use the SDK in the folder `sdk`, and TypeScript's the built package."""

    def __init__(self, sdk=SDK):
        patches.install()
        # These import the SDK and the server, which bind what `install` has replaced.
        from tests.sdk_simulation.world import node_worker, sdk_copies, server, workers

        self._server = server.Server()
        self._import_copy = partial(sdk_copies.import_copy, sdk, self._server, *workers.INTERPRETERS.values())
        self._copies = [self._import_copy() for _ in range(PRELOADED_WORKERS)]
        KERNEL.current.process.modules = sdk_copies.import_copy(SDK, self._server)
        self._workers = workers
        self._node_worker = node_worker.NodeWorker
        self._node_host = node_worker.NodeHost()
        self._trial = importlib.import_module("tests.sdk_simulation.trial").Trial
        self._workload_trials = {
            BOOKING: importlib.import_module("tests.sdk_simulation.booking").BookingTrial,
            BILLING: importlib.import_module("tests.sdk_simulation.billing").BillingTrial,
            CUSTOMERS: importlib.import_module("tests.sdk_simulation.customers").CustomersTrial,
        }
        patches.seed_hashes(each for name, each in sys.modules.items() if name.startswith("runstate_api."))
        traceback.format_exception(Exception())  # which loads modules that each fork would otherwise load again
        gc.collect()
        gc.freeze()

    def run(self, scenario, *, keeps_events=False):
        uses_node = scenario.mode == "typescript"
        if uses_node:
            self._node_host.begin_run()
        reading, writing = os.pipe()
        with tempfile.TemporaryDirectory() as folder:
            if (child := os.fork()) == 0:
                try:
                    os.chdir(folder)
                    with open(writing, "w") as pipe:
                        json.dump(asdict(self._run_here(scenario, keeps_events)), pipe)
                finally:
                    os._exit(0)  # the SDK's exit handlers would wait on virtual time
            os.close(writing)
            with open(reading) as pipe:
                text = pipe.read()
            _, status, usage = os.wait4(child, 0)
            node_seconds = self._node_host.end_run(is_complete=bool(text)) if uses_node else 0
        outcome = Outcome(**json.loads(text)) if text else Outcome([f"the simulator has ended with status {status}"])
        outcome.cpu_seconds = usage.ru_utime + usage.ru_stime + node_seconds
        return outcome

    def _run_here(self, scenario, keeps_events):
        faulthandler.register(signal.SIGALRM, file=2, chain=True)
        signal.alarm(REAL_SECONDS_MAX)
        patches.begin_run(scenario.seed)
        digest = hashlib.sha256()
        events = []

        def on_event(*fields):
            event = (KERNEL.now - BEGIN, *fields)
            digest.update(repr(event).encode())
            if keeps_events:
                events.append(format_event(*event))

        KERNEL.on_event = on_event
        kind = self._workload_trials.get(scenario.program, self._trial)
        trial = kind(scenario, self._server, self._start_worker)
        try:
            problems = trial.run()
        except Exception:
            problems = [*KERNEL.crashes, f"the trial has crashed: {traceback.format_exc()}"]
        report = trial.operator.describe() if problems else []
        return Outcome(problems, trial.requests, digest.hexdigest()[:16], report, events)

    def _start_worker(self, settings, server, provider):
        if settings["mode"] == "typescript":
            return self._node_worker(settings, server, provider, self._node_host)
        if len(self._copies) < settings["worker"]:
            self._copies.append(self._import_copy())
        return self._workers.PythonWorker(settings, server, provider, self._copies[settings["worker"] - 1])


def format_event(at, *fields):
    """Return an event as a line, with the bodies of records decompressed."""

    def decompress(body):
        return f'"body":{zlib.decompress(base64.b64decode(body[1])).decode()}'

    text = " ".join(each.decode() if isinstance(each, bytes) else str(each) for each in fields)
    text = re.sub(r"/v1/spaces/\w+", "", text)
    text = re.sub(r'"body": ?"(eJ[^"]+)"', decompress, text)
    return f"{at:9.4f} {text}"
