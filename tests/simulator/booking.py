"""Take a booking agent with undo hooks through incidents. Each reservation must end as confirmed or as released.

The first generation reserves slowly, and its payment fails. The operator retries the job whenever it has ended without
success, as soon as the cluster allows that. The job's result is the customer's confirmation.
"""

import re
from dataclasses import replace
from pathlib import Path

from runstate_api.cli.core.errors import CommandError
from tests.generator.logs import UNHANDLED_ERRORS
from tests.simulator.trial import Trial
from tests.simulator.world.kernel import KERNEL
from tests.simulator.world.moves import move_space

SETTLE_SECONDS = 150  # after which no step is still running
UNFINISHED = ("PENDING", "RUNNING")


def check_reservations(effects, confirmed):
    """Yield the problems of the final state. A release that precedes its reservation has no effect."""
    held = set()
    released = set()
    for verb, name in (line.split() for line in effects):
        if verb == "reserved":
            held.add(name)
        else:
            held.discard(name)
            released.add(name)
    for name in sorted(set(confirmed) - (held - released)):
        yield f"the customer has a confirmation of {name}, which was released or never reserved"
    for name in sorted(held - set(confirmed)):
        yield f"{name} is neither confirmed nor released"


class BookingOperator:
    """Has the methods of the generator's `Operator` that a trial calls."""

    def __init__(self, call):
        self.problems = []
        self.is_done = False
        self.is_quiet = False
        self.confirmed = []
        self._call = call
        self._request = None
        self._job = {}
        self._tasks = []
        self._seen = None
        self._is_stopped = False

    def send(self, client):
        self._request = client.child("request", key="trip")
        self._job = {"id": self._request.agent("trips").send("acme", key="trip").id}

    def look(self, _):
        self._tasks = self._call("GET", "/tasks").body["tasks"]
        self._job = self._call("GET", f"/tasks/{self._job['id']}").body  # second, so that it is no older than the list
        seen = [(task["id"], task["state"], task.get("steps"), task.get("hook")) for task in self._tasks]
        self.is_quiet = seen == self._seen
        self._seen = seen

    def check(self, must_finish_branches):
        is_settled = not any(task["state"] in UNFINISHED or "hook" in task for task in self._tasks)
        self.is_done = bool(self.problems) or (is_settled and (self._is_stopped or self._job["state"] == "SUCCEEDED"))
        self.confirmed = self._job.get("outcome", [])

    def act(self):
        for question in self._call("GET", "/questions").body["questions"]:
            self._call("POST", f"/tasks/{question['taskId']}/send", {"topic": question["id"], "data": True})
        if self._job["state"] in ("FAILED", "CANCELLED") and not self._is_stopped:
            self._retry()

    def _retry(self):
        reply = self._call("POST", f"/tasks/{self._job['id']}/retry", {})
        if reply.status < 300:
            self._job = {"id": reply.body["taskId"]}
            self._set_limit("100")
            for name in ("slow", "down"):
                Path(name).unlink(missing_ok=True)
        elif reply.body["error"]["details"].get("reason") != "undoing":
            self.problems.append(f"the retry was refused: {reply.body}")

    def _set_limit(self, minor):
        [budget] = self._call("GET", "/budgets").body["budgets"]
        self._call("PATCH", f"/budgets/{budget['id']}", {"limitMinor": minor})

    def interfere(self, plan):
        unfinished = [task["id"] for task in self._tasks if task["state"] in UNFINISHED and "hookFor" not in task]
        match plan:
            case "stop":
                self._is_stopped = True
                self._request.stop()
            case "cap":
                self._set_limit("0")
            case "wake":
                self._call("POST", f"/tasks/{self._job['id']}/wake", {})
            case "cancel any job" if unfinished:
                self._call("POST", f"/tasks/{unfinished[-1]}/cancel", {})
            case _:
                self._call("POST", f"/tasks/{self._job['id']}/cancel", {})
        if plan == "repair":  # which would replay a reservation that the hook releases
            reply = self._call("POST", f"/tasks/{self._job['id']}/retry", {"fromStep": 3})
            if reply.status < 300:
                self.problems.append("a retry from a step was accepted")

    def describe(self):
        return [*map(str, self._seen or ()), *Path("bookings").read_text().splitlines()]


class BookingTrial(Trial):
    """A `long-cancel` stops the request's run, so that no retry follows."""

    def __init__(self, scenario, server, start_worker):
        def start_booking(settings, *others):
            return start_worker(settings | {"workload": "booking"}, *others)

        super().__init__(replace(scenario, program="agent(model())"), server, start_booking)  # which never runs
        self.operator = BookingOperator(server.call)

    def run(self):
        for name in ("slow", "down", "bookings"):
            Path(name).touch()
        self._server.start()
        self._server.on_worker_request = self._on_request
        client = self._new_client()
        client.setup(budgets={"fares": {"limit": "100", "scale": 0}})
        self.operator.send(client)
        self._add_worker()
        self._attend_to_the_end()
        self._incidents.clear()
        self._is_in_incident = True
        KERNEL.sleep(SETTLE_SECONDS)
        effects = Path("bookings").read_text().splitlines()
        log = "".join(text for process in self._processes() for text in process.log)
        errors = [line for line in log.splitlines() if re.search(UNHANDLED_ERRORS, line)]
        return [
            *KERNEL.crashes,
            *errors,
            *self.operator.problems,
            *check_reservations(effects, self.operator.confirmed),
        ]

    def _has_begun(self):
        return True

    def _begin(self, kind, exchange):
        if kind == "long-cancel":
            self.operator.interfere("stop")
            exchange.send()
        else:
            super()._begin(kind, exchange)

    def _move(self):
        """An export refuses while a hook is unfinished. The workers then go on in the old space."""
        for worker in self._workers:
            self._shut_down(worker)
        while not all(worker.process.has_ended for worker in self._workers):
            KERNEL.sleep(1)
        try:
            move_space(self._server)
        except CommandError as error:
            if "unfinished failure hooks" not in str(error):
                raise
        else:
            self.operator.send(self._new_client())
        self._add_worker()
