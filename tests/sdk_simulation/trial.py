"""Run one scenario with the generator's operator, oracle and checker."""

import random
from collections import Counter, deque
from functools import partial
from pathlib import Path

import runstate
from tests.generator.language.notation import read
from tests.generator.language.programs import STYLES, walk
from tests.generator.language.rules import CATCHING
from tests.generator.logs import check_log
from tests.generator.operators import Operator
from tests.generator.traces import SETUP, NoteReader, Trace, worker_settings
from tests.sdk_simulation.world.kernel import KERNEL, Pace
from tests.sdk_simulation.world.moves import move_space
from tests.sdk_simulation.world.network import Weather
from tests.sdk_simulation.world.provider import Provider

DELAY_SECONDS = 12
OUTAGE_SECONDS = 45
PARTITION_SECONDS = 120
PATIENCE_SECONDS = 700  # without a change of any job. One whose worker has died can wait for five minutes.
SETTLE_SECONDS = 200  # after which no worker has the lease of a cancelled job
# After so many turns or requests, a run counts as a busy loop.
TURNS_MAX = 500_000
REQUESTS_MAX = 3000
OPERATOR_PLANS = {"cancel": "cancel the root", "cancel-any": "cancel any job"}  # the others have the incident's name
SENDS_JOB_IDS = {"receive", "receive-any", "consultation"}  # which an import changes


def draw_conditions(rng):
    """Each seed has its own mix, because a fault that needs a calm network hides in a stormy one."""
    pace = Pace(
        turn_seconds=rng.choice([10e-6, 50e-6, 200e-6]),
        switch=rng.choice([0.02, 0.2, 0.5, 0.9]),
        stall=rng.choice([0, 0, 0.002, 0.02]),
    )
    weather = Weather(
        delay_seconds=rng.choice([0.001, 0.005, 0.03, 0.15]),
        slow=rng.choice([0, 0, 0.01, 0.05, 0.2]),
        slow_seconds=rng.choice([0.05, 0.3, 1.5, 3]),
        loss=rng.choice([0, 0, 0, 0.005, 0.03]),
    )
    return pace, weather, rng.choice([0.02, 0.1, 1.5])


class Trial:
    """One program, its operator and its workers. `start_worker` takes the settings, the server and the provider.

    Attributes:
        requests: The number of requests that workers have sent since the program's first effect.
        happened: The kinds of the incidents that have taken place.
    """

    def __init__(self, scenario, server, start_worker):
        self.scenario = scenario
        self.trace = Trace("request", STYLES[scenario.style], read(scenario.program))
        self.requests = 0
        self.happened = []
        self._server = server
        self._start_worker = start_worker
        self._rng = random.Random(f"trial {scenario.seed}")
        latency_seconds = 0.1
        if scenario.seed:
            KERNEL.pace, server.weather, latency_seconds = draw_conditions(self._rng)
        self._provider = Provider(self._on_call, latency_seconds)
        self._notes = NoteReader(Path("notes").open("a+b"), {self.trace.name: self.trace})  # noqa: SIM115
        self.operator = Operator(self.trace, self._rng, server.call, Path(), plans={"watch": 1})
        self._incidents = dict(scenario.incidents)
        self._due = deque()  # what the operator's thread must do for incidents
        self._delayed_until = {}  # by the request's method, target and body
        self._thread = KERNEL.current
        self._is_idle = False
        self._is_in_incident = False  # the next one must wait for its end, so requests do not count meanwhile
        self._workers = []
        self._version = 1
        self._has_builds = any(kind in ("deploy", "rollback") for _, kind in scenario.incidents)
        self._build = 1
        self._leftovers = {}  # the last worker for the leftovers of each build

    def run(self):
        """Return the problems."""
        self._server.start()
        self._server.on_worker_request = self._on_request
        client = self._new_client()
        client.setup(**SETUP)
        self.operator.send(client)
        self._add_worker()
        self._attend_to_the_end()
        if not (KERNEL.crashes or self.operator.problems or "move" in self.happened):  # an export has no streams
            self.operator.check_streams(Counter())
        log = "".join(text for process in self._processes() for text in process.log)
        is_cut_off = not {"outage", "partition", "delay"}.isdisjoint(self.happened) or self._server.weather.loss > 0
        return [*KERNEL.crashes, *self.operator.problems, *check_log(log, [self.trace], is_cut_off=is_cut_off)]

    def _processes(self):
        return [self._server.process, *(worker.process for worker in self._workers)]

    def _new_client(self):
        return runstate.Runstate(**self._server.options(), run="generated", worker="operator")

    def _add_worker(self, leftovers_of=None):
        number = len(self._workers) + 1
        settings = worker_settings(self.scenario.mode, number, self._version, self._provider, [self.trace])
        if self._has_builds:
            settings |= {"build": leftovers_of or f"build-{self._build}", "leftovers": leftovers_of is not None}
            self.trace.builds[number] = settings["build"]
        self._workers.append(self._start_worker(settings, self._server, self._provider))
        if leftovers_of is not None:
            self._leftovers[leftovers_of] = self._workers[-1]

    def _serve_leftovers(self):
        """Start the builds that the cluster names."""
        for queue in self._server.call("GET", "/ops/queues").body["queues"]:
            for build in (each.get("build") for each in queue.get("declined", ())):
                if build is None:
                    self.operator.problems.append("no build can finish a declined job")
                elif build not in self._leftovers or self._leftovers[build].process.has_ended:
                    self._add_worker(build)

    # ------------------------------------------------------------------ the operator's thread

    def _attend_to_the_end(self):
        operator = self.operator
        changed_at = KERNEL.now
        while not (operator.is_done or KERNEL.crashes):
            if not self._due:
                self._is_idle = True
                KERNEL.block(max(KERNEL.between(0.1, 3), (KERNEL.now - changed_at) / 3))
                self._is_idle = False
            self._look()
            while self._due and not operator.is_done:
                self._is_in_incident = True
                self._due.popleft()()
                self._is_in_incident = False
                changed_at = KERNEL.now
                self._look()
            operator.check(must_finish_branches=False)
            if not operator.is_done:
                operator.act()
                if self.trace.had_deploy:
                    self._serve_leftovers()
            if not operator.is_quiet:
                changed_at = KERNEL.now
            if KERNEL.now > changed_at + PATIENCE_SECONDS:
                operator.problems.append("the program hangs")
            if KERNEL.turns > TURNS_MAX or self.requests > REQUESTS_MAX:
                operator.problems.append("the program is busy without end")

    def _on_call(self, call):
        """Let the operator look while a step follows a caught error. The job's next pause would tidy up."""
        self.trace.calls.append(call)
        if self._is_idle and call.tag.endswith(".shown") and self.trace.node_of(call.tag)["kind"] in CATCHING:
            KERNEL.wake(self._thread)

    def _look(self):
        self._notes.read()
        self.operator.look([worker.number for worker in self._workers])
        self._notes.read()

    # ------------------------------------------------------------------ incidents

    def _has_begun(self):
        return bool(self.trace.calls)

    def _on_request(self, exchange):
        """Runs in the worker's thread. The request waits until its incident has begun."""
        if self._has_begun() and not self._is_in_incident:
            self.requests += 1
        kind = self._incidents.pop(self.requests, None)
        if kind is None:
            self._send_when_due(exchange)
            return
        self._due.append(partial(self._begin, kind, exchange))
        if self._is_idle:
            KERNEL.wake(self._thread)

    def _send_when_due(self, exchange):
        """A delay also holds the request's retries, or the SDK would cut it short."""
        until = self._delayed_until.get((exchange.method, exchange.target, exchange.data), 0)
        if until > KERNEL.now:
            KERNEL.later(until - KERNEL.now, exchange.send)
        else:
            exchange.send()

    def _begin(self, kind, exchange):
        KERNEL.on_event("incident", kind, f"at request #{exchange.number}")
        self.happened.append(kind)
        worker = next(each for each in self._workers if each.process is exchange.process)
        match kind:
            case "delay":
                self._delayed_until[exchange.method, exchange.target, exchange.data] = KERNEL.now + DELAY_SECONDS
                self._send_when_due(exchange)
                return
            case "lost-reply":
                exchange.loss = "lost reply"
            case "kill":
                self._lose_jobs(worker)
                worker.process.end()
                self._add_worker()
                return
            case "outage":
                self._stop_cluster()
            case "partition":
                self._lose_jobs(worker)
                self._cut_off(worker, PARTITION_SECONDS)
                self._add_worker()
            case "shutdown":
                self._shut_down(worker)
                self._version = 2
                self._add_worker()
            case "deploy" | "rollback":
                self._deploy(self.happened.count("deploy") + 1 if kind == "deploy" else 1)
            case "move":
                exchange.send()
                self._move()
                return
            case "long-cancel":
                self.operator.interfere("cancel the root")
                exchange.send()
                self._wait_out_leases()
                return
            case _:
                self.operator.interfere(OPERATOR_PLANS.get(kind, kind))
        exchange.send()

    def _lose_jobs(self, worker):
        self.trace.lost.update((agent, worker.number) for agent in self.trace.members)

    def _cut_off(self, worker, seconds):
        self._server.cut_off(worker.process, seconds)

    def _shut_down(self, worker):
        self.trace.stopped_by.add(worker.number)
        worker.terminate()

    def _deploy(self, build):
        self.trace.had_deploy = True
        for worker in self._workers:
            self._shut_down(worker)
        self._build = build
        self._add_worker()

    def _stop_cluster(self):
        """An agent outlasts an outage without repeating anything, unless its worker is shutting down."""
        self._server.freeze(OUTAGE_SECONDS)
        for worker in self._workers:
            self._cut_off(worker, OUTAGE_SECONDS)
            if worker.number in self.trace.stopped_by:
                self._lose_jobs(worker)

    def _move(self):
        """Follow "Move a space" in the manual."""
        needs_ids = self.operator.owes_retry or any(node["kind"] in SENDS_JOB_IDS for node in walk(self.trace.program))
        if needs_ids or self.happened.count("move") > 1:
            return
        for worker in self._workers:
            self._shut_down(worker)
        while not all(worker.process.has_ended for worker in self._workers):
            KERNEL.sleep(1)
        self._look()
        move_space(self._server)
        self.trace.leave_space()
        self.operator.send(self._new_client(), is_moved=True)
        self._add_worker()

    def _wait_out_leases(self):
        """The cluster cancels the members of a cancelled job only once that job's lease would have expired."""
        KERNEL.sleep(SETTLE_SECONDS)
        self._look()
        if "move" not in self.happened:  # the cancellation stops at a member that had ended before that
            self.operator.check_cancellation()
