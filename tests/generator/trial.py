"""Run the programs of one seed through interruptions, and report those that differ from the oracle."""

import json
import random
import shutil
import signal
import sys
import time
import traceback
from collections import Counter, deque
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import runstate.testing
from chaos.harness import http, node_sdk
from chaos.harness.builds import ROOT, tree_environ
from chaos.harness.processes import Program
from chaos.harness.waiting import HANG_SECONDS, eventually
from tests.generator.checker import STEPS
from tests.generator.language.notation import write
from tests.generator.language.programs import STYLES, walk
from tests.generator.language.trees import shapes_of
from tests.generator.logs import check_log
from tests.generator.operators import PLANS, Operator
from tests.generator.provider import GatedProvider
from tests.generator.traces import SETUP, NoteReader, Trace, draw_program, worker_settings

NODE_WORKER = node_sdk.PACKAGE / "test" / "programs" / "generated-worker.js"
PROGRAMS_PER_STYLE = 4
LEASE_SECONDS = 600
PARKED_SECONDS = 10  # at most, because other jobs may wait for a parked stream


@dataclass
class Outcome:
    """The report of a failed trial or "", and the counts of what it has run."""

    report: str
    totals: Counter
    shapes: Counter
    interruptions: Counter


def run_trial(mode, seed, trees=PROGRAMS_PER_STYLE):
    if mode == "typescript":
        node_sdk.ensure_built()
    with Trial(mode, seed, trees) as trial:
        try:
            trial.run()
        except Exception:
            trial.look_at_all()
            return trial.outcome(traceback.format_exc())
        return trial.outcome()


class Trial(ExitStack):
    """A server, a provider, one worker at a time, and the programs of one seed."""

    def __init__(self, mode, seed, trees):
        super().__init__()
        self._mode = mode
        self._seed = seed
        self._trees = trees
        self._rng = random.Random(seed)
        self._traces = {}
        for style_name, style in STYLES.items():
            count = trees if style.is_tree else PROGRAMS_PER_STYLE
            for number in range(0 if style.needs_virtual_time else count):
                name = f"{style_name}-{seed}-{number}"
                program = draw_program(style_name, name, mode)
                self._traces[name] = Trace(name, style, program)
        self._provider = GatedProvider(lambda call: self._traces[call.request].calls.append(call))
        self._operators = deque()  # of the programs that have been sent
        self._workers = []
        self._version = 1  # of the newest worker
        self._events = []  # each as a kind and a detail
        self._stream_totals = Counter()
        self._parks_streams = False

    def run(self):
        """Interrupt three workers, each after it has been sent more programs, and let a fourth finish."""
        self._folder = Path(self.enter_context(TemporaryDirectory()))
        self._notes = NoteReader(self.enter_context((self._folder / "notes").open("a+b")), self._traces)
        self._server = self.enter_context(runstate.testing.server())
        self.enter_context(self._provider)
        self._client = self._server.client(run="generated", timeout=HANG_SECONDS)
        self._client.setup(**SETUP)
        interruptions = self._rng.sample([self._kill, self._stop, self._cancel], 3)
        versions = self._rng.choice([(1, 1, 2), (1, 2, 1), (1, 2, 2)])
        shares = [self._rng.uniform(0.3, 0.9) for _ in interruptions]
        for number, interrupt in enumerate(interruptions):
            batch = [self._send(trace) for trace in list(self._traces.values())[number :: len(interruptions)]]
            self._start_worker(versions[number])
            self._parks_streams = interrupt != self._stop  # which would let them finish
            self._drive_into_step(batch, shares[number])
            self._events += [("interruption between a text and its record", call.tag) for call in self._parked()]
            self._parks_streams = False
            for operator in self.look_at_all():
                if operator.will_abandon:
                    operator.abandon(len(self._workers))
            interrupt()
            self._expire_leases()
            self.look_at_all()
        self._start_worker(2)
        self._drive(lambda: all(operator.is_done for operator in self._operators))
        for operator in self._open_operators():
            self._attend(operator)
        self._notes.read()
        for operator in self._operators:
            if not operator.problems:
                operator.check_streams(self._stream_totals)

    def outcome(self, error=""):
        trees = [trace for trace in self._traces.values() if trace.style.is_tree]
        totals = Counter({"programs of one agent": len(self._traces) - len(trees), "trees": len(trees)})
        totals["jobs of trees"] = sum("retryOf" not in task for trace in trees for task in trace.tasks.values())
        totals["starts of those jobs"] = sum(note.kind == "started" for trace in trees for note in trace.notes)
        totals["programs and trees that stream"] = sum(trace.program["streams"] for trace in self._traces.values())
        totals += self._stream_totals
        report = self._report(error)
        totals["failed programs"] = sum(bool(each.problems) or not each.is_done for each in self._operators)
        events = [*self._events, *(event for operator in self._operators for event in operator.events)]
        shapes = Counter(shape for trace in trees for shape in shapes_of(trace.program))
        return Outcome(report, totals, shapes, Counter(kind for kind, _ in events))

    def _report(self, error):
        """Describe the programs that are wrong or unfinished."""
        warnings = list(check_log("".join(worker.output() for worker in self._workers), self._traces.values()))
        for operator in self._operators:
            operator.problems += [each for each in warnings if any(job in each for job in operator.trace.tasks)]
        culprits = [operator for operator in self._operators if operator.problems or not operator.is_done]
        warnings = [each for each in warnings if not any(each in operator.problems for operator in culprits)]
        if not (error or warnings or culprits):
            return ""
        lines = [self._workers[-1].log_tail(30)] if error and self._workers else []
        lines += ["", *(" ".join(event) for event in self._events)]
        for operator in culprits:
            lines += ["", f"Program {operator.trace.name}: {write(operator.trace.program)}", *operator.describe()]
        lines += ["", error]
        lines += [f"Problem: {each.trace.name}: {'; '.join(each.problems) or 'it has not ended'}" for each in culprits]
        lines += [f"Problem: {warning}" for warning in warnings]
        options = f"--seeds 1 --seed-from {self._seed} --mode {self._mode} --trees {self._trees}"
        return "\n".join([*lines, f"To repeat this trial: python -m tests.generator {options}"])

    # ------------------------------------------------------------------ progress

    def _send(self, trace):
        may_repair = trace.style is STYLES["compositions"]
        plans = PLANS if may_repair else PLANS | {"repair": 0}
        operator = Operator(trace, random.Random(f"{trace.name}-{self._mode}"), self._call_api, self._folder, plans)
        operator.send(self._client)
        self._operators.append(operator)
        return operator

    def _drive_into_step(self, batch, share):
        """Let the worker make as many calls as a share of the batch has, and return while a step is in progress."""
        effects = sum(not node["children"] for operator in batch for node in walk(operator.trace.program))

        def is_due():
            runnable = (trace for trace in self._traces.values() if trace.is_checking_stream())
            if any(trace.version <= self._version for trace in runnable):
                return False  # after a kill, the replay would wait out `replay_timeout` before it streams again
            parked = {call.request for call in self._parked()}
            if all(operator.is_done or operator.will_abandon or operator.trace.name in parked for operator in batch):
                return True  # a rollback may hold up all other jobs
            calls = sum(call.worker == len(self._workers) for call in self._provider.calls)
            return calls >= share * effects and any(call.kind in STEPS for call in self._provider.held())

        self._drive(is_due)

    def _parked(self):
        """Return the streamed calls that wait for the next interruption, which would otherwise rarely hit one."""
        calls = [call for call in self._provider.held() if self._parks_streams and call.kind == "stream"]
        calls = [call for call in calls if self._traces[call.request].program["streams"]]
        return [call for call in calls if time.monotonic() < call.began + PARKED_SECONDS]

    def _drive(self, is_done):
        while not is_done():
            eventually(lambda: is_done() or self._make_progress(), what="any program to make progress")

    def _make_progress(self):
        """Release some replies and attend to some programs. Return whether a new effect got its reply."""
        assert self._workers[-1].alive, "the worker has exited"
        self._race_timeouts()
        parked = self._parked()
        held = [call for call in self._provider.held() if call not in parked]
        held = [call for call in held if time.monotonic() >= call.began + (call.takes or 0)]
        for call in self._rng.sample(held, (len(held) + 1) // 2):
            call.released.set_result(None)
        # Polling all of them would cost as much as running them.
        for operator in self._open_operators()[:2]:
            self._operators.remove(operator)
            self._operators.append(operator)
            self._attend(operator)
        if not held:
            self._end_isolation()
        # A job that replays forever repeats calls, and must not pass for progress.
        return any(self._traces[call.request].is_first_run(call) for call in held)

    def _race_timeouts(self):
        """Pass on the questions whose timeout the worker is holding back. See `worker.delay_timeouts`."""
        for path in self._folder.glob("qst_*"):
            path.unlink()
            with suppress(runstate.NotFoundError):  # its job's TTL has deleted it
                question = self._client.question(path.name)
                request = question.label.partition("/")[0]
                next(each for each in self._operators if each.trace.name == request).race_timeout(question)

    def _end_isolation(self):
        """Cancel the suspects that wait behind a lead, to retry them.

        A worker gets one suspect in five minutes, so a lead that keeps its worker can hold back its own sub-agent.
        Advancing the clock that far could expire the lead's lease.
        """
        suspects = [(operator, job) for operator in self._open_operators() for job in operator.suspects()]
        if any(job["state"] == "RUNNING" and each.trace.keeps_worker(job["label"]) for each, job in suspects):
            for operator, job in suspects:
                is_held_back = job["state"] == "PENDING" and "delayedUntil" not in job
                if is_held_back and not (operator.is_done or operator.will_abandon):
                    operator.cancel(job)
                    operator.look([len(self._workers)])

    def _open_operators(self):
        return [operator for operator in self._operators if not (operator.has_succeeded or operator.problems)]

    def look_at_all(self):
        operators = self._open_operators()
        for operator in operators:
            operator.look([len(self._workers)])
        return operators

    def _attend(self, operator):
        trace = operator.trace
        operator.look([len(self._workers)])
        self._notes.read()
        # A thread that is slow to start counts as idle, and a job of a later version sleeps without having run.
        must_finish = trace.style.finishes_branches and self._mode != "threads"
        operator.check(must_finish_branches=must_finish and (trace.version or 2) <= self._version)
        if not (operator.has_succeeded or operator.problems):
            operator.act()

    def _call_api(self, method, path, body=None):
        server = self._server
        path = f"/v1/spaces/{server.space_id}{path}"
        return http.call(server.url, method, path, body, key=server.api_key, within_seconds=HANG_SECONDS)

    def _running_agents(self):
        """Return the trace and the agent of each running job. A job of the queue "children" has no trace."""
        jobs = self._call_api("GET", "/tasks?state=RUNNING&limit=1000").body["tasks"]
        labels = [job["label"].partition("/") for job in jobs]
        return [(self._traces.get(request), agent) for request, _, agent in labels]

    # ------------------------------------------------------------------ interruptions

    def _start_worker(self, version):
        self._notes.drop_unfinished()
        number = len(self._workers) + 1
        settings = worker_settings(self._mode, number, version, self._provider, self._traces.values())
        settings["queueOptions"]["lease"] = f"{LEASE_SECONDS}s"
        settings |= {"hangSeconds": HANG_SECONDS, "backoffSeconds": 0.05}
        if self._mode == "typescript":
            command = [shutil.which("node"), str(NODE_WORKER), json.dumps(settings)]
        else:
            command = [sys.executable, "-m", "tests.generator.interpreter.worker", json.dumps(settings)]
        environ = tree_environ() | self._server.environ()
        environ["PYTHONPATH"] += f":{ROOT / 'sdk'}"  # the installed SDK may be that of another clone
        worker = Program(f"worker {number}", command, self._folder / f"log-{number}", environ=environ)
        self.callback(worker.close)
        self._workers.append(worker)
        if version != self._version:
            self._events.append(("deploy" if version > self._version else "roll back", f"to version {version}"))
        self._version = version

    def _kill(self):
        self._events.append(("kill", f"worker {len(self._workers)}"))
        self._workers[-1].kill()
        for trace in self._traces.values():
            trace.lost.update((agent, len(self._workers)) for agent in trace.members)

    def _stop(self):
        """Stop the worker. Kill it if only leads without `pause_after` are left, which may wait for the next worker."""
        self._events.append(("stop", f"worker {len(self._workers)}"))
        worker = self._workers[-1]
        for trace in self._traces.values():
            trace.stopped_by.add(len(self._workers))
        worker.send(signal.SIGTERM)

        def has_stopped():
            for call in self._provider.held():
                call.released.set_result(None)
            agents = self._running_agents()
            return not worker.alive or (agents and all(trace and trace.keeps_worker(name) for trace, name in agents))

        eventually(has_stopped, what="the worker's exit")
        assert worker.status in (0, None), f"the worker exited with status {worker.status}"
        if worker.alive:
            worker.kill()
            for trace, agent in self._running_agents():
                if trace is not None:
                    trace.lost.add((agent, len(self._workers)))

    def _cancel(self):
        """Cancel half of the roots and stop the worker. Their operators retry them under the next one."""
        for operator in self._open_operators()[::2]:
            if not operator.is_done:
                operator.cancel(operator.root)
        self._stop()

    def _expire_leases(self):
        """Free what the last worker held. The server may grant it more until it has noticed the closed connections."""

        def is_free():
            was_free = not self._running_agents()
            self._server.advance(2 * LEASE_SECONDS)
            return was_free

        eventually(is_free, what="the last worker's leases to expire")
