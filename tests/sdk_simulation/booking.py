"""Take a booking agent with undo hooks through incidents. Each reservation must end as confirmed or as released.

Two customers send the same input. Their first generations reserve slowly, and their payments fail. The operator retries
one's job whenever it has ended without success, as soon as the cluster allows that. It ends the other's request, whose
undo fails until it is retried after a purge. It purges all ended runs at every turn, and finally repeats both requests.
A job's result is the customer's confirmation.
"""

import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import runstate
from runstate_api.cli.core.errors import CommandError
from tests.generator.logs import UNHANDLED_ERRORS
from tests.sdk_simulation.trial import Trial
from tests.sdk_simulation.world.kernel import KERNEL
from tests.sdk_simulation.world.moves import move_space

SETTLE_SECONDS = 150  # after which no step is still running
UNFINISHED = ("PENDING", "RUNNING")
RETRIED = "acme"
ABANDONED = "globex"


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
    for name in sorted({name for name in confirmed if confirmed.count(name) > 1}):
        yield f"several customers have a confirmation of {name}"
    for name in sorted(held - set(confirmed)):
        yield f"{name} is neither confirmed nor released"


class Trip:
    """One customer's request, with the newest view of its job. That view outlasts a purge."""

    def __init__(self, customer):
        self.customer = customer
        self.request = None
        self.job = {}
        self.has_ended = False

    def send(self, client):
        request = client.child("request", key=self.customer, tags={"customer": self.customer})
        with runstate.use(request):
            return request, client.agent("trips").send("Lisbon", key="trip").id

    def end(self, how):
        self.has_ended = True
        getattr(self.request, how)()


class BookingOperator:
    """Has the methods of the generator's `Operator` that a trial calls."""

    def __init__(self, call):
        self.problems = []
        self.is_done = False
        self.is_quiet = False
        self._call = call
        self._client = None
        self._retried = Trip(RETRIED)
        self._abandoned = Trip(ABANDONED)
        self._trips = [self._retried, self._abandoned]
        self._tasks = []
        self._seen = None
        self._has_purged_failed_undo = False

    @property
    def confirmed(self):
        return [name for trip in self._trips for name in trip.job.get("outcome", [])]

    def send(self, client):
        self._client = client
        for trip in self._trips:
            if not trip.has_ended:
                trip.request, job_id = trip.send(client)
                trip.job = {"id": job_id}

    def look(self, _):
        self._tasks = self._call("GET", "/tasks").body["tasks"]
        for trip in self._trips:  # second, so that a job is no older than the list
            if (reply := self._call("GET", f"/tasks/{trip.job['id']}")).status == 200:
                trip.job = reply.body
        seen = [(task["id"], task["state"], task.get("steps"), task.get("hook")) for task in self._tasks]
        self.is_quiet = seen == self._seen
        self._seen = seen

    def check(self, must_finish_branches):
        is_settled = not any(task["state"] in UNFINISHED or "hook" in task for task in self._tasks)
        self.is_done = bool(self.problems) or (is_settled and all(trip.has_ended for trip in self._trips))

    def act(self):
        for question in self._call("GET", "/questions").body["questions"]:
            self._call("POST", f"/tasks/{question['taskId']}/send", {"topic": question["id"], "data": True})
        for trip in self._trips:
            if trip.has_ended or trip.job["state"] in UNFINISHED:
                continue
            if trip is self._retried and trip.job["state"] != "SUCCEEDED":
                self._retry(trip)
            else:
                trip.end("finish")
        self._purge_and_retry_undo()

    def _purge_and_retry_undo(self):
        """The failed undo is retried only in the turn after a purge, and only once."""
        closed = Path(f"closed-{ABANDONED}")
        failed = [task["hook"]["taskId"] for task in self._tasks if task.get("hook", {}).get("failed")]
        if failed and self._has_purged_failed_undo and closed.exists():
            closed.unlink()
            self._call("POST", f"/tasks/{failed[0]}/retry", {})
        ended = [trip for trip in self._trips if trip.has_ended]
        # A job can succeed just before its request is stopped, and a purge would delete that confirmation unseen.
        if ended and not any(trip.job["state"] in UNFINISHED for trip in ended):
            self._call("POST", "/purges", {"olderThanSeconds": 0})
            self._has_purged_failed_undo = bool(failed)

    def _retry(self, trip):
        reply = self._call("POST", f"/tasks/{trip.job['id']}/retry", {})
        if reply.status < 300:
            trip.job = {"id": reply.body["taskId"]}
            self._set_limit("100")
            for name in ("slow", f"declined-{trip.customer}"):
                Path(name).unlink(missing_ok=True)
        elif reply.body["error"]["details"].get("reason") != "undoing":
            self.problems.append(f"the retry was refused: {reply.body}")

    def repeat_requests(self):
        """Purge the ended requests, and send each again, as a browser may."""
        self._call("POST", "/purges", {"olderThanSeconds": 0})
        KERNEL.sleep(1)
        for trip in (trip for trip in self._trips if trip.has_ended):
            with suppress(runstate.StoppedError):
                _, job_id = trip.send(self._client)
                self.problems.append(f"the repeated request of {trip.customer} has got job {job_id} after a purge")

    def _set_limit(self, minor):
        [budget] = self._call("GET", "/budgets").body["budgets"]
        self._call("PATCH", f"/budgets/{budget['id']}", {"limitMinor": minor})

    def interfere(self, plan):
        trip = self._retried
        unfinished = [task["id"] for task in self._tasks if task["state"] in UNFINISHED and "hookFor" not in task]
        match plan:
            case "stop":
                trip.end("stop")
            case "cap":
                self._set_limit("0")
            case "wake":
                self._call("POST", f"/tasks/{trip.job['id']}/wake", {})
            case "cancel any job" if unfinished:
                self._call("POST", f"/tasks/{unfinished[-1]}/cancel", {})
            case _:
                self._call("POST", f"/tasks/{trip.job['id']}/cancel", {})
        if plan == "repair":  # which would replay a reservation that the hook releases
            reply = self._call("POST", f"/tasks/{trip.job['id']}/retry", {"fromStep": 3})
            if reply.status < 300:
                self.problems.append("a retry from a step was accepted")

    def describe(self):
        return [*map(str, self._seen or ()), *Path("bookings").read_text().splitlines()]


class BookingTrial(Trial):
    """A `long-cancel` stops the retried customer's run, so that no retry follows."""

    def __init__(self, scenario, server, start_worker):
        def start_booking(settings, *others):
            return start_worker(settings | {"workload": "booking"}, *others)

        super().__init__(replace(scenario, program="agent(model())"), server, start_booking)  # which never runs
        self.operator = BookingOperator(server.call)

    def run(self):
        for name in ("slow", "bookings", f"declined-{RETRIED}", f"declined-{ABANDONED}", f"closed-{ABANDONED}"):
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
        if not self.operator.problems:
            self.operator.repeat_requests()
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
