"""The setting of one row: a test server, a provider, a worker, and the requests of the customers acme and globex."""

import asyncio
import json
import threading
import time
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from decimal import Decimal

from aiohttp import web

import runstate
import runstate.testing
from chaos.harness import http
from chaos.harness.waiting import HANG_SECONDS, eventually
from chaos.testbed.llm_provider import Provider
from tests.incidents.programs import PADDING

STALL_SECONDS = 30  # the default lease, unless it is stretched
POLL_SECONDS = 0.5
PROGRESS_POLL_SECONDS = 3
NEED_APPROVAL = ("approval", "durable", "waiting", "asking", "large")  # only these programs are polled often
FEE = Decimal("0.25")  # what a finished request of `waiting` costs, besides its model calls
# The options of a program's queue of requests. With one attempt, a job fails if anything uses that up.
# A request that paused for a slow child job would seem to wait for its approval.
REQUEST_OPTIONS = {
    "durable": {"pause_after": None, "keep_history": "30d"},
    "waiting": {"pause_after": None, "attempts": 1, "budget": {"name": "per-customer", "reserve": str(FEE)}},
    "team": {"pause_after": "200ms"},
    "asking": {"pause_after": "200ms"},
    "step_tool": {"durable": True},
}
TEAMS = ("team", "asking")  # their request is an agent that gathers agents
DURABLE_QUEUES = {"durable": ["requests"], "waiting": ["requests"]} | {name: ["requests", "steps"] for name in TEAMS}
DURABLE_QUEUES["large"] = ["requests"]
# Test servers change the environment and visit all clients of the process, so rows take turns to use either.
_shared = threading.Lock()


@dataclass
class Call:
    """A call that reached the provider. The model replies with the prompt, so a result shows how it was made."""

    prompt: str
    attempt: str
    reservation: Decimal
    reply: str | None  # None for an error
    streams: bool
    released: Future = field(default_factory=Future, repr=False)
    cut_off: bool = False  # its client left before the end of the reply
    unusable: bool = False  # the incident may keep its reply from being recorded

    @property
    def step(self):
        return self.prompt.partition("(")[0]


class HoldingProvider(Provider):
    """Holds acme's first call of each step in `holds`. The next `outage` calls of the struck step then fail.

    Other calls wait from then until the first release, so that an attempt's replacement cannot overtake the incident.
    """

    def __init__(self, holds, *, mid_step):
        """The first of `holds` is the struck step. With `mid_step`, the reply to its call asks for another turn."""
        super().__init__()
        self.calls, self.held, self.outage, self.holding = [], {}, 0, threading.Event()
        self._holds, self._mid_step, self._resumed = holds, mid_step, Future()

    def behavior_for(self, body, behavior):
        prompt, headers = body["messages"][0]["content"], self.requests[-1]["headers"]
        # The reservation as the manual states it, at $2.50 and $10 for a million tokens.
        reservation = ((int(headers["content-length"]) + 256) * Decimal("2.5") + body["max_tokens"] * 10) / 10**6
        call = Call(prompt, headers["x-attempt"], reservation, prompt, "stream" in body)
        self.calls.append(call)
        customer = call.attempt.split()[0]
        struck = (customer, call.step) == ("acme", self._holds[0])
        if customer == "acme" and call.step in self._holds and call.step not in self.held:
            call.reply = "CONTINUE" if struck and self._mid_step else prompt
            self.held[call.step] = call
            if len(self.held) == len(self._holds):
                self.holding.set()
        elif struck and self.outage:
            call.reply, self.outage = None, self.outage - 1
        elif self.holding.is_set():
            call.released = self._resumed
        else:
            call.released.set_result(None)
        payers = (customer, str(len(self.calls) - 1))
        return replace(behavior, text=call.reply, status=None if call.reply else 503, payers=payers)

    async def generate(self, body, behavior):
        call = self.calls[int(behavior.payers[1])]
        await asyncio.shield(asyncio.wrap_future(call.released))
        if call.reply is None:
            raise web.HTTPServiceUnavailable

    def reject(self, step):
        """Answer the held call of this step with an error, and refund it."""
        call = self.held[step]
        self.bills["acme"] -= self.bills.pop(str(self.calls.index(call)))
        call.reply = None
        self.release(step)

    def release(self, *steps):
        """Reply to the held calls of these steps, or to all."""
        for future in [self._resumed, *(self.held[step].released for step in steps or list(self.held))]:
            if not future.done():
                future.set_result(None)

    def expected_charges(self, customer):
        """Return a customer's bill, in which a call that was cut off counts as its reservation, and those estimates."""
        cut = {str(n): call for n, call in enumerate(self.calls) if call.cut_off and call.attempt.startswith(customer)}
        estimates = sum(call.reservation for call in cut.values())
        return self.bills[customer] - sum(self.bills[number] for number in cut) + estimates, estimates


class Scene(ExitStack):
    """Everything that a row needs. Attempts are named `CUSTOMER QUEUE TASK_ID NUMBER`.

    Attributes:
        ended: The attempts that have been told of their end, each with the number of calls made until then.
        job_ids: The ID of each customer's first job, which is all that the service stores.
        edited: The customers whose requests must use the edited prompt, because they began under version 2.
    """

    def __init__(self, row, folder, start_worker, **request_options):
        """`request_options` replace those of the program. With `durable`, its queue lacks the defaults of `agent`."""
        super().__init__()
        self.row, self.folder, self._start_worker = row, folder, start_worker
        self.ended, self.job_ids, self._worker = {}, {}, ExitStack()
        self.edited, self._approved = set(), set()
        self._request_options = REQUEST_OPTIONS.get(row.program, {}) | request_options
        self.durable_queues = DURABLE_QUEUES.get(row.program, [])
        self._is_agent = bool(self.durable_queues) and "durable" not in self._request_options
        self._poll_seconds = POLL_SECONDS if row.program in NEED_APPROVAL else PROGRESS_POLL_SECONDS
        self.provider = HoldingProvider(row.step.holds, mid_step=row.mid_step)
        (folder / "journal").touch()
        (folder / "effects").touch()

    def open(self):
        with ExitStack() as closing, _shared:
            server = closing.enter_context(runstate.testing.server())
            self.callback(_close_server, closing.pop_all())
            client = server.client(run="service", payload_store=self.folder / "store")
        self.connect(server, client)

    def connect(self, server, client):
        """Like `open`, with a server that the caller owns. It needs a `url`, an `api_key` and a `space_id`."""
        self.server = server
        self.rs = client
        self.rs.setup(budgets={"per-customer": {"limit": "100", "by": "customer"}})
        self.requests = (self.rs.agent if self._is_agent else self.rs.queue)("requests")
        self.enter_context(self.provider)
        self.enter_context(self._worker)
        self.callback(self.provider.release)

    def deploy(self, *, bug=None, url=None, shutdown_timeout="1s", version=None, check_replay=False, **options):
        """Replace the worker. It reaches the server at `url`, and `options` are those of its queues."""
        self.stop_worker()
        server = {"api_key": self.server.api_key, "space_id": self.server.space_id, "endpoints": url or self.server.url}
        settings = {"server": server, "provider": f"{self.provider.url}/v1", "folder": str(self.folder), "bug": bug}
        settings |= {"program": self.row.program, "options": {"backoff": 0, **options}}
        settings |= {"is_agent": self._is_agent}
        settings |= {"request_options": self._request_options | ({"version": version} if version else {})}
        settings |= {"shutdown_timeout": shutdown_timeout, "check_replay": check_replay}
        settings |= {"emits": self.row.program != "tool"}  # its job must be able to end without the cluster
        with _shared:
            self.worker = self._worker.enter_context(self._start_worker(settings))

    def stop_worker(self):
        self._worker.close()

    def advance(self, seconds):
        with _shared:
            self.server.advance(seconds)
        self.worker.renew_leases()

    def api(self, method, path, body=None):
        url, key = self.server.url, self.server.api_key
        reply = http.call(
            url, method, f"/v1/spaces/{self.server.space_id}{path}", body, key=key, within_seconds=HANG_SECONDS
        )
        assert reply.status in (200, 201), reply.body
        return reply.body

    def run_of(self, customer):
        return self.rs.child("request", key=customer, tags={"customer": customer})

    def job(self, customer):
        """Send a customer's request unless that is done, and return a new handle for it."""
        if customer not in self.job_ids:
            with runstate.use(self.run_of(customer)):
                self.job_ids[customer] = self.requests.send(customer).id
        return self.requests.job(self.job_ids[customer])

    def approve(self, customer):
        """Approve a request and return True if it is waiting. No other job is delayed, because the backoff is 0."""
        if self.row.program not in NEED_APPROVAL or (job := self.job(customer)).status().state != "delayed":
            return False
        if self.row.program == "durable":
            job.send("approval", customer)
        elif self.row.program == "large":
            job.send("follow-up", "briefly", key="only")
            job.send("document", customer + PADDING, key="only")
        elif self.row.program == "asking":
            questions = [question for question in job.questions() if question.id in self.links(customer)]
            for question in questions:
                question.answer(f"yes({question.data})")
            return bool(questions)
        elif self.row.program == "waiting":
            if customer not in self._approved:  # a second approval would hide the loss of the first
                self._approved.add(customer)
                links = {name: (self.folder / f"link-{customer}-{name}").read_text() for name in ("legal", "finance")}
                [question_id] = self.links(customer)
                for approver, job_id in links.items():  # all were asked before any has answered
                    self.requests.job(job_id).send(approver, customer)
                self.rs.question(question_id).answer(customer)
        else:
            (self.folder / f"approved-{customer}").touch()
            job.wake()
        return True

    def links(self, customer):
        """Return the IDs of the questions whose link a customer has got."""
        return {path.name.rpartition("-")[2] for path in self.folder.glob(f"link-{customer}-qst_*")}

    def park(self, customer):
        """Let a request run until it pauses for an approval, sub-agents or another worker, and return its status."""

        def poll():
            status = self.job(customer).status()
            return status.state not in ("waiting", "running") and status

        status = self.wait(poll, f"{customer}'s request to wait")
        assert status.state == "delayed", status
        return status

    def purge(self):
        """Delete all results, like `runstate purge service --results-older-than 0s`."""
        [run] = self.api("GET", "/scopes?name=service")["scopes"]
        purge = self.api("POST", "/purges", {"scopeId": run["id"], "resultsOlderThanSeconds": 0})
        self.wait(lambda: self.api("GET", f"/purges/{purge['id']}")["state"] == "DONE", "the purge")

    def expected_result(self, customer):
        return self.row.result(f"{customer} briefly" if customer in self.edited else customer)

    def outcome(self, customer):
        """Wait for a request to end, and return its result or error."""

        def poll():
            try:
                return self.job(customer).result(timeout=self._poll_seconds)
            except runstate.TaskFailedError as error:
                return error
            except runstate.TimeoutError:
                self.approve(customer)

        return self.wait(poll, f"the end of {customer}'s request")

    def start(self, **release):
        """Deploy a worker, and let acme's request run until the provider holds its calls. Nothing else is running."""
        self.deploy(**release)
        self.job("acme")

        def is_held():
            self.approve("acme")
            return self.provider.holding.wait(self._poll_seconds)

        self.wait(is_held, "the calls to hold")
        if self.row.program in TEAMS and self.row.step.queue == "steps" and self._request_options["pause_after"]:
            self.park("acme")

    def journal(self):
        """Return the workers' entries: an attempt, `started`, `signal` or `exited`, and the reason or error."""
        return self._read("journal")

    def effects(self):
        """Return each run of a durable job's step: its attempt, name and idempotency key."""
        return self._read("effects")

    def _read(self, name):
        return [json.loads(line) for line in (self.folder / name).read_text().split("\n")[:-1]]

    def running(self, prefix="acme"):
        """Return the attempts whose handler has not exited."""
        last = {attempt: event for attempt, event, _ in self.journal() if event != "signal"}
        return {attempt for attempt, event in last.items() if event == "started" and attempt.startswith(prefix)}

    def logged(self, event, prefix="acme"):
        """Return the text of each attempt's last event of this kind."""
        return {name: text for name, kind, text in self.journal() if kind == event and name.startswith(prefix)}

    def expect_end(self, attempts, reason):
        """Check that these attempts get a signal with this reason, and stop unless a held call blocks them."""

        def is_told(attempt):  # it can exit without a signal if it first learns that its `once` key is lost
            return attempt in self.logged("signal") or "LeaseLostError" in self.logged("exited").get(attempt, "")

        self.wait(lambda: all(map(is_told, attempts)), f"the signals of {attempts}")
        self.check_reasons([text for attempt, text in self.logged("signal").items() if attempt in attempts], reason)
        self.ended |= dict.fromkeys(attempts, len(self.provider.calls))
        blocked = set()
        for call in self.provider.held.values():
            if call.attempt in attempts and not call.released.done():
                # Any other call waits for its reply, but does not read a stream.
                is_durable = call.attempt.split()[1] in self.durable_queues
                is_cancelled = self.row.kind == "async" or (self.row.kind == "typescript" and is_durable)
                call.unusable, call.cut_off = True, is_cancelled or call.streams
                blocked |= set() if is_cancelled else {call.attempt}
        self.wait(lambda: self.running() & attempts <= blocked, f"the waits of {attempts - blocked} to end")

    def check_reasons(self, texts, reason):
        assert [text for text in texts if reason not in text or "nack" in text] == [], f"expected {reason!r}"

    def wait(self, condition, what):
        """Wait for as long as the row makes progress. A stuck row must fail before an expiring lease rescues it."""
        first_seen_at = {}

        def poll():
            began = time.monotonic()
            if result := condition():
                return result
            progress = (self.folder / "journal").stat().st_size, len(self.provider.calls)
            idle_seconds = began - first_seen_at.setdefault(progress, time.monotonic())
            assert idle_seconds < STALL_SECONDS, f"no progress for {idle_seconds:.0f} s waiting for: {what}"
            return None

        return eventually(poll, what=what)


def _close_server(closing):
    with _shared:
        closing.close()
