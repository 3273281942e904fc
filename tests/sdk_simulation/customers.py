"""Serve several customers who send equal inputs to workers that share a pool, a task and a cache. No value may cross.

Each customer has a run with a key, and sends every request twice, as after a lost response. Each also chats as a
visitor without a run, and answers only the questions of the job that it has got.
"""

import random
import re
from dataclasses import dataclass, replace
from pathlib import Path

import runstate
from tests.generator.logs import UNHANDLED_ERRORS
from tests.sdk_simulation.trial import Trial
from tests.sdk_simulation.world.kernel import KERNEL

CUSTOMERS = ("acme", "globex", "initech")
INPUT = "May"
CARELESS = "queue-careless"  # its handler misuses a shared task, so it may be refused instead
UNFINISHED = ("PENDING", "RUNNING")


@dataclass(frozen=True)
class Request:
    customer: str
    queue: str
    key: str | None = None


def check_values(request, what, values):
    """Yield a problem for each value that was made for anybody else."""
    for value in values:
        if not value.endswith(f" of {request.customer}"):
            yield f"the {what} of {request.customer}'s job in {request.queue} has {value!r}"


class CustomersOperator:
    """Has the methods of the generator's `Operator` that a trial calls."""

    def __init__(self, call, scenario):
        self.problems = []
        self.is_done = False
        self.is_quiet = False
        self._call = call
        self._rng = random.Random(f"customers {scenario.seed}")
        self._kinds = [("agent-statements", "first"), ("agent-statements", "second"), ("agent-prompts", None)]
        self._kinds.append(("queue-statements", None))
        if scenario.mode != "typescript":  # which cannot see that a promise has changed hands
            self._kinds.append((CARELESS, None))
        self._jobs = {}  # the ID of each request's latest job
        self._tasks = {}
        self._seen = None

    def send(self, client):
        requests = [Request(customer, *kind) for customer in CUSTOMERS for kind in self._kinds]
        repeated = [request for request in requests if request.queue != "agent-prompts"]
        for request in self._rng.sample(requests + repeated, len(requests + repeated)):
            job_id = self._send(client, request).id
            if self._jobs.setdefault(request, job_id) != job_id:
                self.problems.append(f"{request} has got a second job")
        if len(set(self._jobs.values())) < len(requests):
            self.problems.append("different requests share a job")

    def _send(self, client, request):
        queue = getattr(client, request.queue.partition("-")[0])(request.queue)
        if request.queue == "agent-prompts":
            return queue.send(INPUT)
        with runstate.use(client.child("customer", key=request.customer)):
            return queue.send(INPUT, key=request.key)

    def look(self, _):
        self._tasks = {task["id"]: task for task in self._call("GET", "/tasks").body["tasks"]}
        seen = [(id, task["state"], task["attempt"], task.get("outcomeReason")) for id, task in self._tasks.items()]
        self.is_quiet = seen == self._seen
        self._seen = seen

    def check(self, must_finish_branches):
        states = {self._tasks[job_id]["state"] for job_id in self._jobs.values()}
        self.is_done = bool(self.problems) or states.isdisjoint([*UNFINISHED, "CANCELLED"])

    def act(self):
        requests = {job_id: request for request, job_id in self._jobs.items()}
        for question in self._call("GET", "/questions").body["questions"]:
            if request := requests.get(question["taskId"]):
                if request.queue != "agent-prompts":
                    self.problems += check_values(request, "question", question["data"])
                answer = {"topic": question["id"], "data": f"account of {request.customer}"}
                self._call("POST", f"/tasks/{question['taskId']}/send", answer)
        for job_id, request in requests.items():
            if self._tasks[job_id]["state"] == "CANCELLED":
                self._jobs[request] = self._call("POST", f"/tasks/{job_id}/retry", {}).body.get("taskId", job_id)

    def interfere(self, plan):
        leads = (id for request, id in self._jobs.items() if request.queue != "agent-prompts")  # whose clerk would end
        if running := [id for id in leads if self._tasks[id]["state"] == "RUNNING"]:
            self._call("POST", f"/tasks/{self._rng.choice(running)}/cancel", {})

    def check_results(self):
        for request, job_id in self._jobs.items():
            task = self._call("GET", f"/tasks/{job_id}").body
            if task["state"] == "SUCCEEDED":
                yield from check_values(request, "result", task["outcome"])
            elif not (request.queue == CARELESS and "call_through" in str(task)):
                yield f"{request.customer}'s job in {request.queue} has failed: {task}"

    def describe(self):
        return [*(f"{job_id}: {request}" for request, job_id in self._jobs.items()), *map(str, self._seen or ())]


class CustomersTrial(Trial):
    """A `cancel-any` cancels a running job, which the operator then retries."""

    def __init__(self, scenario, server, start_worker):
        def start_customers(settings, *others):
            return start_worker(settings | {"workload": "customers"}, *others)

        super().__init__(replace(scenario, program="agent(model())"), server, start_customers)  # which never runs
        self.operator = CustomersOperator(server.call, scenario)

    def run(self):
        self._server.start()
        self._server.on_worker_request = self._on_request
        self.operator.send(self._new_client())
        self._add_worker()
        self._attend_to_the_end()
        self._incidents.clear()
        log = "".join(text for process in self._processes() for text in process.log)
        errors = [line for line in log.splitlines() if re.search(UNHANDLED_ERRORS, line)]
        return [*KERNEL.crashes, *self.operator.problems] or [*self.operator.check_results(), *errors]

    def _has_begun(self):
        return Path("begun").exists()
