"""Run the programs of one seed through interruptions, and report the first job that differs from the oracle."""

import json
import random
import shutil
import signal
import sys
import traceback
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import runstate.testing
from chaos.harness import http, node_sdk
from chaos.harness.builds import ROOT, tree_environ
from chaos.harness.processes import Program
from chaos.harness.waiting import HANG_SECONDS, eventually
from tests.generator.checker import Trace, check_finished, check_sleeping
from tests.generator.oracle import Oracle
from tests.generator.programs import STYLES, generate, mix, outline
from tests.generator.provider import GatedProvider

MODES = ("async", "threads", "typescript")
NODE_WORKER = node_sdk.PACKAGE / "test" / "programs" / "generated-worker.js"
PROGRAMS_PER_STYLE = 4
STEPS = {"effect", "failing-effect", "ask", "ask-any"}  # the kinds of effect that are steps
LEASE_SECONDS = 600
TIMER_SECONDS = 60  # much less than a lease, so that a timer can fire while a worker runs
QUEUE_OPTIONS = {"lease": f"{LEASE_SECONDS}s", "concurrency": 32}


def run_trial(mode, seed):
    """Return the report of a failed trial, or None."""
    if mode == "typescript":
        node_sdk.ensure_built()
    with Trial(mode, seed) as trial:
        try:
            trial.run()
        except Exception:
            return trial.report(traceback.format_exc())
    return None


class Trial(ExitStack):
    """A server, a provider, one worker at a time, and the jobs of one seed."""

    def __init__(self, mode, seed):
        super().__init__()
        self._mode = mode
        self._seed = seed
        self._rng = random.Random(seed)
        self._traces = {}
        for number in range(PROGRAMS_PER_STYLE):
            for style_name, style in STYLES.items():
                name = f"{style_name}-{seed}-{number}"
                self._traces[name] = Trace(name, style, generate(style, name))
        self._provider = GatedProvider(lambda call: self._traces[call.job].calls.append(call))
        self._jobs = {}  # the handles of the unfinished jobs, by name
        self._workers = []
        self._version = 1  # of the newest worker
        self._events = []
        self._culprit = None

    def run(self):
        """Interrupt three workers, each after it has been sent more jobs, and let a fourth finish."""
        self._folder = Path(self.enter_context(TemporaryDirectory()))
        self._server = self.enter_context(runstate.testing.server())
        self.enter_context(self._provider)
        self._client = self._server.client(run="generated", timeout=HANG_SECONDS)
        interruptions = self._rng.sample([self._kill, self._stop, self._cancel], 3)
        versions = self._rng.choice([(1, 1, 2), (1, 2, 1), (1, 2, 2)])
        shares = [self._rng.uniform(0.3, 0.9) for _ in interruptions]
        for number, interrupt in enumerate(interruptions):
            batch = list(self._traces.values())[number :: len(interruptions)]
            for trace in batch:
                queue = self._client.queue(trace.style.queue)
                self._jobs[trace.name] = queue.send({"name": trace.name, "program": trace.program})
            self._start_worker(versions[number])
            self._drive_into_step(batch, shares[number])
            interrupt()
            self._expire_leases()
        self._start_worker(2)
        self._drive(lambda: not self._jobs)

    def report(self, error):
        """Describe the job that is wrong, or else all unfinished ones."""
        lines = [self._workers[-1].log_tail(30)] if self._workers else []
        lines += ["", *self._events]
        for name in [self._culprit] if self._culprit else self._jobs:
            trace = self._traces[name]
            lines += ["", f"Program {name}:", outline(trace.program, "  "), "Its calls:"]
            lines += [f"  worker {call.worker}: {call.kind} {call.tag}" for call in trace.calls]
        command = f"python -m tests.generator --seeds 1 --seed-from {self._seed} --mode {self._mode}"
        return "\n".join([*lines, "", error, f"To repeat this trial: {command}"])

    # ------------------------------------------------------------------ progress

    def _drive_into_step(self, batch, share):
        """Let the worker make as many calls as a share of the batch has, and return while a step is in progress."""
        effects = sum(len(Oracle(trace.program, trace.name, self._version).effects) for trace in batch)

        def is_due():
            runnable = (trace for trace in self._traces.values() if (trace.version or 1) <= self._version)
            if any(trace.is_checking_stream() for trace in runnable):
                return False  # after a kill, the replay would wait out `replay_timeout` before it streams again
            if not any(trace.name in self._jobs for trace in batch):
                return True  # a rollback may hold up all other jobs
            calls = sum(call.worker == len(self._workers) for call in self._provider.calls)
            return calls >= share * effects and any(call.kind in STEPS for call in self._provider.held())

        self._drive(is_due)

    def _drive(self, is_done):
        while not is_done():
            eventually(lambda: is_done() or self._make_progress(), what=lambda: f"progress of {self._states()}")

    def _make_progress(self):
        """Release some replies and attend to some jobs. Return whether a new effect got its reply."""
        assert self._workers[-1].alive, "the worker has exited"
        held = self._provider.held()
        for call in self._rng.sample(held, (len(held) + 1) // 2):
            call.released.set_result(None)
        # Stop at the first active job, because polling all of them would cost as much as running them.
        for name in self._rng.sample(list(self._jobs), len(self._jobs)):
            needs_clock = self._attend(self._traces[name], self._jobs[name])
            if not needs_clock:
                break
        else:
            if not self._has_running_jobs():  # or the leases of sub-agents would expire
                self._server.advance(TIMER_SECONDS)
        # A job that replays forever repeats calls, and must not pass for progress.
        return any(self._traces[call.job].is_first_run(call) for call in held)

    def _attend(self, trace, job):
        """Check a job, and perhaps answer one of its questions. Return whether only the clock can wake it."""
        status = job.status()
        if status.state == "succeeded":
            self._require_none(trace, check_finished(trace, job.result()))
            del self._jobs[trace.name]
            return False
        # A correct program fails no attempt, and a retry would hide one that did.
        if status.state == "failed" or (status.error and "lease" not in status.error):
            self._require_none(trace, [f"an attempt has failed: {status.error}"])
        is_asleep = status.state == "delayed"
        # A thread that is slow to start counts as idle, and a job of a later version sleeps without having run.
        must_finish = trace.style.finishes_branches and self._mode != "threads"
        if is_asleep and must_finish and (trace.version or 2) <= self._version:
            self._require_none(trace, check_sleeping(trace))
        questions = trace.open_questions()
        if questions and (is_asleep or self._rng.random() < 0.2):
            tag = self._rng.choice(questions)
            asker = self._client.queue(trace.style.queue).job(trace.asker_of(tag))
            asker.send(tag.partition(".")[0], mix(tag, "answer"))
            trace.answered.add(tag)
        return is_asleep and not questions

    def _require_none(self, trace, problems):
        if text := "; ".join(problems):
            self._culprit = trace.name
            raise AssertionError(f"{trace.name}: {text}")

    def _has_running_jobs(self):
        path = f"/v1/spaces/{self._server.space_id}/tasks?state=RUNNING&limit=1"
        return http.call(self._server.url, "GET", path, key=self._server.api_key, within_seconds=HANG_SECONDS).body[
            "tasks"
        ]

    def _states(self):
        return {name: job.status().state for name, job in self._jobs.items()}

    # ------------------------------------------------------------------ interruptions

    def _start_worker(self, version):
        number = len(self._workers) + 1
        settings = {
            "mode": self._mode,
            "run": "generated",
            "worker": number,
            "version": version,
            "provider": f"{self._provider.url}/v1",
            "queueOptions": QUEUE_OPTIONS,
            "timerSeconds": TIMER_SECONDS,
            "hangSeconds": HANG_SECONDS,
        }
        if self._mode == "typescript":
            command = [shutil.which("node"), str(NODE_WORKER), json.dumps(settings)]
        else:
            command = [sys.executable, "-m", "tests.generator.worker", json.dumps(settings)]
        environ = tree_environ() | self._server.environ()
        environ["PYTHONPATH"] += f":{ROOT / 'sdk'}"  # the installed SDK may be that of another clone
        worker = Program(f"worker {number}", command, self._folder / "log", environ=environ)
        self.callback(worker.close)
        self._workers.append(worker)
        self._version = version
        self._events.append(f"Started worker {number} with version {version}.")

    def _kill(self):
        self._events.append("Killed the worker.")
        self._workers[-1].kill()
        for trace in self._traces.values():
            trace.lost_by.add(len(self._workers))

    def _stop(self):
        self._events.append("Stopped the worker.")
        worker = self._workers[-1]
        for trace in self._traces.values():
            trace.stopped_by.add(len(self._workers))
        worker.send(signal.SIGTERM)

        def has_exited():
            for call in self._provider.held():
                call.released.set_result(None)
            return not worker.alive

        eventually(has_exited, what="the worker's exit")
        assert worker.status == 0, f"the worker exited with status {worker.status}"

    def _cancel(self):
        """Cancel half of the jobs. Retry them after their worker's exit, so that none of its calls can arrive late."""
        cancelled = []
        for name, job in list(self._jobs.items())[::2]:
            status = job.cancel()
            if status.state == "cancelled":
                self._events.append(f"Cancelled {name}, to retry it.")
                self._traces[name].lost_by.add(len(self._workers))
                cancelled.append(job)
        self._stop()
        for job in cancelled:
            job.retry()

    def _expire_leases(self):
        """Free what the last worker held. The server may grant it more until it has noticed the closed connections."""

        def is_free():
            was_free = not self._has_running_jobs()
            self._server.advance(2 * LEASE_SECONDS)
            return was_free

        eventually(is_free, what="the last worker's leases to expire")
