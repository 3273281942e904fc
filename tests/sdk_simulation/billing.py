"""Let several customers spend at a provider that bills as much as each request allows. No cap may be exceeded.

Each customer sends two requests, whose jobs work in child runs and have sub-agents. Once all have ended, the operator
raises the cap per request, and retries each job that has not succeeded.
"""

import json
import random
import re
from dataclasses import dataclass, replace
from decimal import Decimal
from pathlib import Path

import runstate
from tests.generator.logs import UNHANDLED_ERRORS
from tests.sdk_simulation.trial import Trial
from tests.sdk_simulation.world.kernel import KERNEL
from tests.sdk_simulation.world.provider import JSON, Provider

# The provider's own figures for gpt-4o, so that a wrong table in an SDK shows.
INPUT_PRICE = Decimal("2.5") / 10**6
OUTPUT_PRICE = Decimal(10) / 10**6
OUTPUT_TOKENS_MAX = 16_384
ERROR_SHARE = 0.03  # of the calls, which fail and are free

CUSTOMERS = ("acme", "globex", "initech")
# The first of each tuple are those of seed 0. A call without a limit costs $0.16, and a request has at least 8 calls.
CAPS = {"openai": ("3", "1.50", "9"), "customers": ("1.20", "0.80", "3"), "requests": ("0.60", "0.35", "1.50")}
OPTIONS = ({}, {"max_tokens": 4000}, {"max_completion_tokens": 2000, "n": 3}, {"max_tokens": 40})
TOP_UP = Decimal("0.30")
SETTLE_SECONDS = 200  # after which every hold is settled or has expired
UNFINISHED = ("PENDING", "RUNNING")
DELAY_SETTLEMENTS = {"outage", "partition"}
END_WORKERS = {"kill", "shutdown"}


@dataclass(frozen=True)
class BilledCall:
    id: str
    request: str
    amount: Decimal


def accounts_of(request):
    """Return the key of a request in each budget."""
    return {"openai": "all", "customers": request.partition("/")[0], "requests": request}


def check_cost(calls, finished_ids, cost, estimated):
    """Yield the problems of what a request was charged. A call that no handler saw end may be charged an estimate."""
    bill = sum(call.amount for call in calls)
    exact_sums = {sum(call.amount for call in calls if call.id in finished_ids)}
    for call in calls:
        if call.id not in finished_ids:
            exact_sums |= {amount + call.amount for amount in exact_sums}
    if cost < bill:
        yield f"costs {cost}, but the provider has billed {bill}"
    if cost - estimated not in exact_sums:
        yield f"costs {cost - estimated} without estimates, but its finished calls were billed {min(exact_sums)}"


class BillingProvider(Provider):
    """Bills a call when it arrives: a token for each byte of its text, and all the output that it allows."""

    def __init__(self, caps, problems, latency_seconds):
        super().__init__(None, latency_seconds)
        self.billed = []
        self._caps = caps
        self._problems = problems

    def _reply(self, path, description, body, deliver):
        if KERNEL.rng.random() < ERROR_SHARE:
            status = 503
            reply = {"error": {"type": "server_error", "message": "overloaded"}}
        else:
            status = 200
            reply = self._bill(description, body)
        seconds = KERNEL.between(0.005, self._latency_seconds)
        for item in ((status, JSON), json.dumps(reply).encode(), None):
            seconds += KERNEL.between(1e-6, 1e-3)
            KERNEL.later(seconds, deliver, item)

    def _bill(self, request, body):
        inputs = sum(len(message["content"].encode()) for message in body["messages"])
        outputs = body.get("n", 1) * body.get("max_tokens", body.get("max_completion_tokens", OUTPUT_TOKENS_MAX))
        call = BilledCall(f"chatcmpl-{len(self.billed)}", request, inputs * INPUT_PRICE + outputs * OUTPUT_PRICE)
        self.billed.append(call)
        KERNEL.on_event("effect", "billed", request, call.amount)
        for budget, key in accounts_of(request).items():
            bill = sum(each.amount for each in self.billed if accounts_of(each.request)[budget] == key)
            if bill > self._caps[budget]:
                self._problems.append(f"the bill of {budget}[{key}] is {bill}, above its cap of {self._caps[budget]}")
        choice = {"index": 0, "message": {"role": "assistant", "content": "…"}, "finish_reason": "length"}
        usage = {"prompt_tokens": inputs, "completion_tokens": outputs}
        return {"id": call.id, "model": body["model"], "choices": [choice], "usage": usage}


class BillingOperator:
    """Has the methods of the generator's `Operator` that a trial calls."""

    def __init__(self, call, seed):
        self.problems = []
        self.is_done = False
        self.is_quiet = False
        self._call = call
        self._rng = random.Random(f"billing {seed}")
        self._is_drawn = seed != 0
        self.caps = {budget: Decimal(self._choose(limits, 0)) for budget, limits in CAPS.items()}
        self._requests = {}  # the run and the job of each
        self._seen = None
        self._tasks = []
        self._has_retried = False

    def _choose(self, choices, position):
        return self._rng.choice(choices) if self._is_drawn else choices[position % len(choices)]

    def send(self, client):
        for number, customer in enumerate(2 * CUSTOMERS):
            request = f"{customer}/{number}"
            order = {
                "request": request,
                "options": self._choose(OPTIONS, number),
                "members": self._choose(("agent", "queue"), number // 2),
            }
            kind = self._choose(("agent", "queue"), number // 3)
            run = client.child("request", key=request, tags={"customer": customer})
            with runstate.use(run):
                self._requests[request] = run, getattr(client, kind)(f"{kind}-leads").send(order)

    def look(self, _):
        self._tasks = self._call("GET", "/tasks").body["tasks"]
        seen = [(task["id"], task["state"], task["attempt"], task.get("outcomeReason")) for task in self._tasks]
        self.is_quiet = seen == self._seen
        self._seen = seen

    def _is_settled(self):
        return not any(task["state"] in UNFINISHED for task in self._tasks)

    def check(self, must_finish_branches):
        self.is_done = bool(self.problems) or (self._has_retried and self._is_settled())

    def act(self):
        if not self._is_settled():
            return
        self._has_retried = True
        self.caps["requests"] += TOP_UP
        budget = self._call("PUT", "/budgets/by-name/requests", {}).body
        self._call("PATCH", f"/budgets/{budget['id']}", {"limitMinor": f"{100 * self.caps['requests']:.0f}"})
        for _, job in self._requests.values():
            if job.status().state != "succeeded":
                job.retry()

    def interfere(self, plan):
        if running := [task["id"] for task in self._tasks if task["state"] == "RUNNING"]:
            self._call("POST", f"/tasks/{self._rng.choice(running)}/cancel", {})

    def check_costs(self, billed, incidents):
        """Yield the differences between the provider's bill, the costs of the jobs and the spending of their runs."""
        finished_ids = set(Path("replies").read_text().split())
        if not finished_ids:
            yield "no call has finished"
        if incidents & DELAY_SETTLEMENTS and incidents & END_WORKERS:
            finished_ids.clear()  # a reply can be read or recorded, and its worker can end before it is settled
        for request, (run, job) in self._requests.items():
            cost = job.cost()
            estimated = Decimal(self._call("GET", f"/tasks/{job.id}/cost").body["estimatedCost"])
            calls = [call for call in billed if call.request == request]
            yield from (f"{request} {problem}" for problem in check_cost(calls, finished_ids, cost, estimated))
            if estimated and not incidents:
                yield f"{request} was charged an estimate of {estimated}, although no call was cut off"
            for budget in self.caps:
                if (spent := run.spent(budget)) != cost:
                    yield f"{request} costs {cost}, but its run has spent {spent} of budget {budget!r}"

    def describe(self):
        return [f"caps: {self.caps}", *map(str, self._seen or ())]


class BillingTrial(Trial):
    """A `cancel-any` cancels a running job, which the operator retries with the others."""

    def __init__(self, scenario, server, start_worker):
        operator = BillingOperator(server.call, scenario.seed)
        declared = {budget: str(limit) for budget, limit in operator.caps.items()}

        def start_billing(settings, *others):
            return start_worker(settings | {"workload": "billing", "caps": declared}, *others)

        super().__init__(replace(scenario, program="agent(model())"), server, start_billing)  # which never runs
        self.operator = operator
        self._provider = BillingProvider(operator.caps, operator.problems, self._rng.choice([0.1, 1.5, 20]))

    def run(self):
        Path("replies").touch()
        self._server.start()
        self._server.on_worker_request = self._on_request
        self.operator.send(self._new_client())
        self._add_worker()
        self._attend_to_the_end()
        self._incidents.clear()
        self._is_in_incident = True
        KERNEL.sleep(SETTLE_SECONDS)
        log = "".join(text for process in self._processes() for text in process.log)
        errors = [line for line in log.splitlines() if re.search(UNHANDLED_ERRORS, line)]
        problems = [*KERNEL.crashes, *errors, *self.operator.problems]
        return problems or list(self.operator.check_costs(self._provider.billed, set(self.happened)))

    def _has_begun(self):
        return bool(self._provider.billed)
