"""The person who looks after one program: sends it, answers its questions, interferes with it and retries its jobs."""

from dataclasses import replace

import runstate
from tests.generator.answers import Answerer
from tests.generator.checker import check_abandoned, check_finished, check_running, check_sleeping
from tests.generator.language.programs import label_of, mix, queue_of, walk
from tests.generator.streams import check_streams

# What the operator of a tree does, with the weights.
PLANS = {
    "watch": 2,
    "cancel any job": 6,  # and retry it
    "cancel the root": 2,
    "cap": 4,  # lower the request's budget, and top it up once a job has failed
    "wake": 1,
    "repair": 2,  # change what the root's `draft` returns, and retry the root from that step
    "abandon": 2,  # answer nothing, and cancel the root for good
    "stop the run": 1,
}
UNFINISHED = ("PENDING", "RUNNING")
QUIET_VISITS = 4  # without a change, after which a patient operator retries a failed sub-agent
RETRIES_MAX = 10  # of one agent


class Operator:
    """Acts at random moments. The checker must accept whatever the order of events makes of that.

    `call_api` takes a method, a path below the space and a body. It follows one of the `plans`.

    Attributes:
        events: What it has done, each as a kind and a detail.
        problems: What is wrong with the program.
        has_succeeded: Whether the root has succeeded, and no job is left that must end.
        abandoned_under: The worker that ran when it ended the program for good, or None.
    """

    def __init__(self, trace, rng, call_api, folder, plans=PLANS):
        self.trace = trace
        self.events = []
        self.problems = []
        self.has_succeeded = False
        self.abandoned_under = None
        self._rng = rng
        self._call_api = call_api
        self._folder = folder
        self._plan = rng.choices(list(plans), list(plans.values()))[0] if trace.style.is_tree else "watch"
        size = len(list(walk(trace.program)))
        self._acts_after = sorted(rng.randint(0, size // 2) for _ in range(rng.randint(1, 2)))  # numbers of calls
        self._is_patient = rng.random() < 0.7
        self._quiet_visits = 0
        self._jobs = []  # the newest generations
        self._to_retry = []  # the jobs that it has cancelled
        self._unretryable = set()
        self._approved = set()
        self._workers = ()

    @property
    def is_done(self):
        return self.has_succeeded or bool(self.problems) or self.abandoned_under is not None

    @property
    def will_abandon(self):
        return self._plan in ("abandon", "stop the run") and not self.is_done

    @property
    def owes_retry(self):
        """Whether it has cancelled a job, and has yet to retry it."""
        return bool(self._to_retry)

    @property
    def is_quiet(self):
        """Whether no job had changed at its last look."""
        return self._quiet_visits > 0

    def send(self, client, *, is_moved=False):
        """Send the program with a client of the SDK. After a move of the space, this finds it again."""
        trace = self.trace
        self._client = client
        self._run = client.child("request", key=trace.name, tags={"request": trace.name})
        task = {"request": trace.name, "agent": trace.program} | ({"value": trace.name} if trace.style.is_tree else {})
        with runstate.use(self._run):
            job = self._client.agent(queue_of(trace.program), label=label_of).send(task, key=trace.name)
        # After an import, a job does not list the questions of the sub-agents that it has sent or called.
        source = "queues" if is_moved else self._rng.choice(["job", "queues", "links"])
        self._answerer = Answerer(trace, self._rng, self._client, self._run, job, self.events, source)
        self.events.append((f"find questions by {self._answerer.source}", ""))
        self._run_id = self._run.run_id()

    def describe(self):
        """Return the lines of a report on the program's jobs, on its own acts, and on what the handlers did."""
        trace = self.trace
        fields = ("label", "id", "state", "attempt", "outcomeReason", "lastError", "delayedUntil", "waitsFor")
        sections = {
            "Its jobs:": [
                " ".join(str(task[name]) for name in fields if name in task) for task in trace.tasks.values()
            ],
            "Its operator:": [" ".join(event) for event in self.events],
            "Its handlers:": [
                f"worker {each.worker}, start {each.start}, {each.agent}: {each.kind} {each.tag} "
                + (getattr(each, "choice", None) or "")
                for each in sorted([*trace.notes, *trace.calls], key=trace.start_of)[:200]
            ],
        }
        return [line for title, items in sections.items() for line in (title, *(f"  {item}" for item in items))]

    # ------------------------------------------------------------------ observing

    def look(self, workers):
        """Read the program's jobs. `workers` has the numbers of the workers that may be running them."""
        trace = self.trace
        self._workers = workers
        path = f"/tasks?scopeId={self._run_id}&includeDescendants=true&limit=1000"
        tasks = self._call_api("GET", path).body["tasks"]
        tasks = [task | {"label": task["label"].removeprefix(f"{trace.name}/")} for task in tasks]
        tasks = [task for task in tasks if task["label"] in trace.members]
        for task in tasks:
            if task["state"] == "CANCELLED" and trace.tasks.get(task["id"], {}).get("state") != "CANCELLED":
                trace.lost.update((task["label"], worker) for worker in workers)
        is_quiet = all(trace.tasks.get(task["id"]) == task for task in tasks)
        self._quiet_visits = self._quiet_visits + 1 if is_quiet else 0
        # Of the jobs that their TTL has deleted, only the failures still matter.
        trace.tasks = {each["id"]: each for each in trace.tasks.values() if each["state"] not in UNFINISHED}
        trace.tasks |= {task["id"]: task for task in tasks}
        self._jobs = [task for task in tasks if "retriedAs" not in task]
        for agent in trace.members.keys() - {job["label"] for job in self._jobs if job["state"] == "RUNNING"}:
            self._answerer.note_idle(agent)

    @property
    def root(self):
        return next(job for job in self._jobs if job["label"] == self.trace.program["id"])

    def suspects(self):
        """Return the jobs that have lost their last worker, once nothing in the program changes any more."""
        is_quiet = self._quiet_visits >= QUIET_VISITS
        return [job for job in self._jobs if is_quiet and "worker died" in job.get("lastError", "")]

    def check(self, *, must_finish_branches):
        """Check what `look` has read. The trace must have all notes that were written before that."""
        trace = self.trace
        problems = list(check_running(trace))
        if self.abandoned_under is not None:
            agents = {name for name, each in trace.members.items() if each.is_private or self._plan != "abandon"}
            problems += check_abandoned(trace, agents, self.abandoned_under)
        elif self.root["state"] == "SUCCEEDED" and not any(map(self._must_end, self._jobs)):
            problems += check_finished(trace, self.root["outcome"])
            self.has_succeeded = True
        elif must_finish_branches and "delayedUntil" in self.root:
            problems += check_sleeping(trace)
        self.problems += problems
        if self.problems or (self.has_succeeded and any(job["state"] in UNFINISHED for job in self._jobs)):
            self._post(f"/scopes/{self._run_id}/cancel")

    def check_streams(self, totals):
        """Call this once the program has ended. The trace must have all notes."""
        self.look(self._workers)
        self.problems += check_streams(self.trace, self._client, totals)

    def _must_end(self, job):
        """A sub-agent may wait for the answer of a lead that has ended, or for the lease of one that was cancelled."""
        members = self.trace.members
        lineage = {job["label"], *members[job["label"]].leads}
        cancelled = {each["label"] for each in self._jobs if each["state"] == "CANCELLED"}
        is_asker = any(members[agent].caller.get("kind") == "consultation" for agent in lineage)
        is_orphan = is_asker or not cancelled.isdisjoint(lineage)
        return job["state"] in UNFINISHED and not is_orphan

    # ------------------------------------------------------------------ acting

    def act(self):
        if self.will_abandon:
            return
        self._answer()
        if self.abandoned_under is not None:
            return
        if self._to_retry:
            if self._rng.random() < 0.4:
                self._retry(self._to_retry.pop(), "retry after a cancellation")
        elif self._acts_after and len(self.trace.calls) >= self._acts_after[0]:
            self._acts_after.pop(0)
            self.interfere(self._plan)
        else:
            self._retry_failed()

    def race_timeout(self, question):
        """Sometimes answer a question whose worker is about to record its timeout."""
        if question.state == "open" and not (self.will_abandon or self.is_done) and self._rng.random() < 0.7:
            self.problems += self._answerer.answer(question)
            if question.data["tag"] in self.trace.answers:
                self.events.append(("answer that overtakes a timeout", question.data["tag"]))

    def cancel(self, job):
        """Cancel a job, to retry it later."""
        if job["state"] in UNFINISHED and self._post(f"/tasks/{job['id']}/cancel").body.get("state") == "CANCELLED":
            self.events.append(("cancel the root" if job is self.root else "cancel a sub-agent", job["label"]))
            self.trace.cancelled.add(job["label"])
            self._to_retry.append(job)

    def check_cancellation(self):
        """Call this once no lease from before the root's cancellation is left."""
        trace = self.trace
        for job in self._private_members() if self.root["state"] == "CANCELLED" else ():
            lineage = [*trace.members[job["label"]].leads[1:], job["label"]]
            if job["state"] in UNFINISHED and trace.retried.isdisjoint(lineage):  # a direct retry makes it its own
                self.problems.append(f"{job['label']} has survived the cancellation")

    def _private_members(self):
        return [job for job in self._jobs if job is not self.root and self.trace.members[job["label"]].is_private]

    def _repair(self):
        """Follow "Retry from a step" in the manual, if the root has a finished draft."""
        trace = self.trace
        if trace.edition > 1 or self.owes_retry or self.root["state"] == "SUCCEEDED":
            return
        steps = self._client.queue(queue_of(trace.program)).job(self.root["id"]).steps()
        drafts = [step.number for step in steps if step.name == "draft" and step.state == "succeeded"]
        if not drafts or self._post(f"/tasks/{self.root['id']}/cancel").body.get("state") == "SUCCEEDED":
            return
        self.look(self._workers)
        trace.edition = 2
        (self._folder / f"{trace.name}.edited").touch()
        self._retry(self.root, "retry from a step", {"fromStep": drafts[0]})
        before = set(trace.tasks)
        self.look(self._workers)
        trace.discarded = {job["id"] for job in self._private_members() if self._is_cancelled_at_once(job)} & before

    def _is_cancelled_at_once(self, job):
        """A sub-agent that runs or was retried directly can complete, with its own."""
        lineage = {job["label"], *self.trace.members[job["label"]].leads[1:]}
        running = {each["label"] for each in self._jobs if each["state"] == "RUNNING"}
        return job["state"] == "PENDING" and lineage.isdisjoint(running | self.trace.retried)

    def abandon(self, worker):
        """End the program for good. Do not `check` it until the leases of `worker` have expired."""
        path = f"/tasks/{self.root['id']}" if self._plan == "abandon" else f"/scopes/{self._run_id}"
        if self._post(f"{path}/cancel").body.get("state") == "CANCELLED" or self._plan != "abandon":
            self.events.append((self._plan, f"under worker {worker}"))
            self.abandoned_under = worker
        else:
            self._plan = "watch"  # the root has failed

    def interfere(self, plan):
        """Carry out one of the `PLANS` once, unless it ends the program."""
        unfinished = [job for job in self._jobs if job["state"] in UNFINISHED]
        job = self._rng.choice(unfinished or self._jobs)
        match plan:
            case "repair":
                self._repair()
            case "cancel any job":
                self.cancel(job)
            case "cancel the root":
                self.cancel(self.root)
            case "cap":
                # With nothing left, no call is refused only because of the reservations of others.
                self._client.budgets.update("requests", key=self.trace.name, limit="0")
                self.events.append(("cap", ""))
            case "wake":
                self._post(f"/tasks/{job['id']}/wake")
                self.events.append(("wake", job["label"]))

    def _answer(self):
        trace = self.trace
        probability = 0.8 if self._quiet_visits else 0.3
        self.problems += self._answerer.act(probability)
        for call in trace.open_receives():
            if self._rng.random() < probability:
                self._send(call.owner, call.tag.partition(".")[0], mix(call.tag, "answer"))
                trace.answered.add(call.tag)
        waits = [(job, wait) for job in self._jobs for wait in job.get("waitsFor", {}).get("messages", ())]
        choices = {f"approve-{note.tag}": replace(note, kind="followed") for note in trace.choices()}
        for job, topic in ((job, topic) for job, wait in waits for topic in wait["topics"]):
            if topic.startswith("approve-") and topic not in self._approved:
                if topic in choices and choices[topic] not in trace.notes:
                    trace.notes.append(choices[topic])
                # A late approval gives the loser of a race the time to end.
                if self._rng.random() < 0.4:
                    self._send(job["id"], topic, True)
                    self._approved.add(topic)

    def _send(self, job_id, topic, data):
        """The cluster refuses a message for a job that has ended for good. If it is wrong, the program hangs."""
        reply = self._post(f"/tasks/{job_id}/send", {"topic": topic, "data": data})
        if reply.code:
            self.events.append(("refused answer", f"{topic}: {reply.body['error']['message']}"))

    def _retry_failed(self):
        """Retry any failed job. A patient operator retries the highest, which must reopen those that it needs."""
        members = self.trace.members
        failed = [job for job in self._jobs if job["state"] == "FAILED" and job["id"] not in self._unretryable]
        failed = [job for job in failed if not members[job["label"]].agent.get("is_doomed")]
        if self._is_patient and failed:
            highest = min(failed, key=lambda job: len(members[job["label"]].leads))
            failed = [highest] if highest is self.root or self._quiet_visits >= QUIET_VISITS else []
        if failed:
            (self._folder / f"{self.trace.name}.repaired").touch()
        if any("cause" in task for task in self.trace.tasks.values()) and failed:
            self._client.budgets.update("requests", key=self.trace.name, limit="100")
            self.events.append(("top-up", ""))
        for job in failed:
            self._retry(job, "retry after a failure")

    def _retry(self, job, kind, body=None):
        self.trace.retried.add(job["label"])
        reply = self._post(f"/tasks/{job['id']}/retry", body)
        if reply.code:
            self._unretryable.add(job["id"])
            self.events.append(("refused retry", f"{job['label']}: {reply.body['error']['message']}"))
            return
        self.events.append((kind, job["label"]))
        if self.events.count((kind, job["label"])) > RETRIES_MAX:
            self.problems.append(f"{RETRIES_MAX} retries of {job['label']} have not helped")

    def _post(self, path, body=None):
        return self._call_api("POST", path, body or {})
