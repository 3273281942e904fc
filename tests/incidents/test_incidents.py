"""After an incident and its documented remedy, a user's program has its result and has paid for nothing twice.

A row is a step of a program, an incident and a kind of handler. The incident strikes acme's request while the provider
holds the call of that step, or while it waits for its approval. A second customer, globex, uses the same worker before
the remedy. About half of the rows of a durable program define its queue with `runstate.agent`.

To add a program, write it in programs.py and incident-worker.js, and list it in PROGRAMS. To add an incident, write a
function like those below, and list it in INCIDENTS.
"""

import logging
import math
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from itertools import product

import pytest

import runstate.testing
from chaos.harness import node_sdk
from tests.incidents.scene import DURABLE_QUEUES, FEE, TEAMS, Scene
from tests.incidents.workers import unique_timeout, worker_starters

CONCURRENT_ROWS = 8  # enough to overlap the waits


@dataclass(frozen=True)
class Step:
    name: str
    queue: str = "requests"  # of the job that runs it
    beside: str | None = None  # the step that runs at the same time; all others have finished or not started

    @property
    def holds(self):
        return [self.name, self.beside] if self.beside else [self.name]


WAIT = Step("approval")  # it makes no call, so only the incidents of `DURING_WAIT` strike it
# Each program's result, with @ for the customer, and its steps.
PROGRAMS = {
    "steps": ("review(draft(plan(@)))", [Step("plan"), Step("draft"), Step("review")]),
    "cache": ("write(@ fetch(tides))", [Step("fetch"), Step("write")]),
    "gather": (
        "write(a(plan(@)) b(plan(@)) c(plan(@)))",
        [Step("plan"), Step("b", "steps", beside="c"), Step("write")],
    ),
    "nested": (
        "write(x1(x(@)) x2(x(@)) y1(y(@)) y2(y(@)))",
        [Step("y", "steps", beside="x2"), Step("y1", "pages", beside="x2"), Step("write")],
    ),
    "call": ("write(lookup(plan(@)))", [Step("plan"), Step("lookup", "steps"), Step("write")]),
    "agent": ("write(research(@))", [Step("research")]),
    "approval": ("publish(draft(@))", [Step("draft"), Step("publish")]),
    "durable": (
        "write(a(plan(@)) b(plan(@)) x(lookup(@)) y(lookup(@)))",
        [Step("plan"), Step("a", beside="b"), Step("lookup", "steps"), Step("x", "steps", beside="y"), Step("write")],
    ),
    "waiting": ("publish(lookup(draft(@)))", [WAIT]),
    "team": ("write(a(plan(@)) b(plan(@)))", [Step("a", "steps", beside="b"), Step("write")]),
    "asking": (
        "write(yes(check(yes(plan(@)))))",
        [Step("mail", "steps"), Step("check", "steps"), Step("remind"), Step("write")],
    ),
    "large": ("write(capture(@) @ kindly briefly)", [Step("write")]),
    # Only test_cluster_faults.py strikes these.
    "tool": ("search(@)", []),
    "once_tool": ("search(@)", []),
    "step_tool": ("search(@)", []),
}
KINDS = ["sync", "async", "typescript"]


def retry_queues(scene, names=("requests", "steps", "pages"), **selection):
    for name in names:
        scene.rs.queue(name).retry_failed(**selection)


RETRIES = {
    "request": lambda scene: scene.job("acme").retry(),
    "all": lambda scene: scene.api("POST", "/failed-tasks/retry", {}),  # `retry --all`, and the console's button
    "outer_first": retry_queues,
    "inner_first": partial(retry_queues, names=("pages", "steps", "requests")),
    "tag": partial(retry_queues, names=["requests"], tag="customer=acme"),
}


def retry(scene):
    RETRIES[scene.row.remedy](scene)


def short_outage(scene):
    scene.start()
    scene.provider.outage = 3  # the default attempts of a `once` outside a job; the job has five
    scene.provider.release()
    scene.outcome("acme")
    assert scene.provider.outage == 0


def long_outage(scene):
    scene.start()
    scene.provider.outage = math.inf
    expect_failure(scene, "503")
    check_other_customer(scene)
    scene.provider.outage = 0
    retry(scene)


def bad_deploy(scene):
    scene.start(bug=scene.row.step.name)
    expect_failure(scene, "a bug in this release")
    for call in scene.provider.calls:
        call.unusable |= call.step == scene.row.step.name
    check_other_customer(scene)
    scene.deploy()
    retry(scene)


def cap(scene):
    scene.start()
    scene.rs.budgets.update("per-customer", key="acme", limit=0)
    for retries in range(3):  # retries before the top-up must not use up a key's attempts
        if retries:
            retry(scene)
        check_cap(expect_failure(scene, "BudgetExceededError"))
    check_other_customer(scene)
    scene.rs.budgets.update("per-customer", key="acme", limit=100)
    retry(scene)


def lost_lease(scene):
    scene.start()
    attempts = scene.running()
    scene.advance(150)  # on a busy machine, a slow renewal can have stretched a lease to two minutes
    scene.expect_end(attempts, "the attempt was replaced")
    scene.job("globex")  # it may have to wait for a shared key that the ended attempt still holds
    scene.provider.release()


def timeout(scene):
    scene.start(timeout=unique_timeout())
    attempts = scene.running()
    scene.worker.time_out()
    scene.expect_end(attempts, "the attempt exceeded")
    scene.job("globex")
    scene.provider.release()


def stopped_worker(scene):
    scene.start(shutdown_timeout="30s")
    calls = len(scene.provider.calls)
    scene.worker.signal()
    scene.provider.release()
    scene.stop_worker()
    assert scene.provider.calls[calls:] == [], "a call began during the shutdown"
    scene.deploy(check_replay=True)


def cancelled_request(scene):
    scene.start()
    attempts = scene.running("acme requests")
    # An unnamed gather ends with its caller. Without a wait for their signals, its jobs could keep their results.
    has_members = scene.row.program in TEAMS or (scene.row.program, scene.row.step.name) == ("durable", "x")
    members = scene.running("acme steps") if has_members else set()
    scene.job("acme").cancel("wrong question")
    scene.expect_end(members, "its gather no longer needs it")
    scene.expect_end(attempts, "the job was cancelled: wrong question")
    scene.job("globex")
    scene.provider.release()
    check_other_customer(scene)
    RETRIES["all"](scene)
    assert scene.job("acme").status().state == "cancelled"
    scene.job("acme").retry()


def cancelled_step(scene):
    scene.start()
    attempt = scene.provider.held[scene.row.step.name].attempt
    _, queue, job_id, _ = attempt.split()
    step = scene.rs.queue(queue).job(job_id)
    step.cancel("wrong source")
    scene.expect_end({attempt}, "the job was cancelled: wrong source")
    expect_failure(scene, "wrong source")
    check_other_customer(scene)
    retry(scene)  # what a person cancelled stays cancelled
    expect_failure(scene, "wrong source")
    step.retry()
    retry(scene)


def versioned_deploy(scene):
    scene.deploy()
    scene.park("acme")
    scene.deploy(version=2)
    scene.edited.add("globex")
    scene.park("globex")


def checked_deploy(scene):
    def traces():
        """The cursor of the events is left out, because the server's own entries advance it."""
        return scene.api("GET", "/events")["events"], scene.effects(), len(scene.provider.calls)

    scene.deploy()
    scene.park("acme")
    scene.deploy(version=2, check_replay=True)
    scene.edited.add("globex")
    scene.park("globex")
    before = traces()
    report = scene.worker.check_replay()
    assert (report["passed"], report["versions"]) == (2, {"requests": {"1": 1, "2": 1}}), report
    assert traces() == before


def rollback(scene):
    scene.deploy(version=2)
    scene.edited.add("acme")
    scene.park("acme")
    scene.deploy()
    before = scene.journal(), len(scene.provider.calls), charges(scene)
    scene.approve("acme")
    first = scene.park("acme")
    scene.job("acme").wake()  # its delay doubles at each delivery
    second = scene.park("acme")
    assert second.delayed_until > first.delayed_until, "the job was not offered again"
    assert (second.attempt, second.error) == (0, None)
    assert (scene.journal(), len(scene.provider.calls), charges(scene)) == before
    scene.park("globex")
    scene.deploy(version=scene.row.remedy)
    scene.job("acme").wake()


def purge(scene):
    scene.deploy()
    scene.park("acme")
    [child] = scene.logged("started", "acme steps")
    scene.purge()
    with pytest.raises(runstate.NotFoundError):
        scene.rs.queue("steps").job(child.split()[2]).status()
    scene.job("acme").cancel("wrong approver")
    scene.job("acme").retry()
    assert scene.park("acme").id != scene.job_ids["acme"]
    scene.purge()  # the link has the ID of the cancelled generation


def expect_failure(scene, cause):
    """Release the struck call, and return the error with which the request fails, once all its handlers have exited."""
    step = scene.row.step
    is_awaited = step.queue in scene.durable_queues  # a job lets its other steps finish, and a team its other members
    scene.provider.release(*(step.holds if is_awaited else [step.name]))
    error = scene.outcome("acme")
    assert isinstance(error, runstate.TaskFailedError), f"the request did not fail: {error}"
    assert cause in f"{error} {error.traceback}"
    if not all(call.released.done() for call in scene.provider.held.values()):  # the step beside it is still running
        siblings = {*scene.running("acme steps"), *scene.logged("signal", "acme steps")} - scene.ended.keys()
        scene.expect_end(siblings, "its gather no longer needs it")
    scene.provider.release()
    scene.wait(lambda: not scene.running(), "the handlers of the failed request to exit")
    return error


def check_cap(error):
    assert (error.cause_code, error.budget, error.key) == ("INSUFFICIENT_BUDGET", "per-customer", "acme")
    assert error.attempts == 1


# The rows of an incident use its variants in turn. These differ in the retry that finishes the request, or in whether
# the held call is its step's last. An ended attempt must stop in the middle of a step, and also before the next one.
FAILING = [{"remedy": name} for name in RETRIES]
ENDING = [{"mid_step": True}, {"mid_step": False}]
DURING_WAIT = {
    versioned_deploy: [{}],
    checked_deploy: [{}],
    rollback: [{"remedy": 2}, {"remedy": 3}],  # the version that is deployed next
    purge: [{}],
}
INCIDENTS = {
    short_outage: [{}],
    long_outage: FAILING,
    bad_deploy: FAILING,
    cap: FAILING,
    cancelled_step: FAILING,
    lost_lease: ENDING,
    timeout: ENDING,
    cancelled_request: ENDING,
    stopped_worker: ENDING,
    **DURING_WAIT,
}


@dataclass(frozen=True)
class Row:
    program: str
    step: Step
    incident: Callable
    kind: str
    remedy: str | int | None = None
    mid_step: bool = True

    def __str__(self):
        variant = self.remedy or ("mid_step" if self.mid_step else "last_call")
        if self.step is WAIT:
            variant = f"version_{self.remedy}" if self.remedy else "approved"
        return f"{self.program}-{self.step.name}-{self.incident.__name__}-{self.kind}-{variant}"

    def result(self, customer):
        return PROGRAMS[self.program][0].replace("@", customer)


# The rows of the fast tier, without their variants.
SAMPLE = (
    "steps-plan-timeout-sync",
    "cache-fetch-cap-typescript",
    "gather-b-cancelled_step-typescript",
    "call-lookup-long_outage-async",
    "approval-draft-short_outage-sync",
    "approval-publish-lost_lease-async",
    "durable-plan-cancelled_request-sync",
    "durable-a-bad_deploy-typescript",
    "durable-write-stopped_worker-async",
    "waiting-approval-purge-async",
    "asking-mail-long_outage-typescript",
)


def applies(incident, program, step):
    if incident in DURING_WAIT or step is WAIT:
        return incident in DURING_WAIT and step is WAIT
    if incident is stopped_worker:  # other handlers run to their end
        return step.queue in DURABLE_QUEUES.get(program, [])
    return incident is not cancelled_step or step.queue != "requests"


def rows():
    steps = [(program, step) for program, (_, steps) in PROGRAMS.items() for step in steps]
    for (s, (program, step)), (i, incident), (k, kind) in product(*map(enumerate, (steps, INCIDENTS, KINDS))):
        # Durable rows are slow, so the kinds take turns, unless the incident applies to only a few steps.
        takes_turns = program in ("durable", *TEAMS) and incident not in (cancelled_step, stopped_worker)
        if applies(incident, program, step) and not (takes_turns and (s + i) % len(KINDS) != k):
            variants = INCIDENTS[incident]
            row = Row(program, step, incident, kind, **variants[(s + i + k) % len(variants)])
            yield pytest.param(row, id=str(row), marks=() if str(row).startswith(SAMPLE) else pytest.mark.slow)


def check_other_customer(scene):
    assert scene.outcome("globex") == scene.expected_result("globex")
    seen = [text for attempt, _, text in scene.journal() if attempt.startswith("globex")]
    waits = ("RetryLater", "Interrupted", "CancelledError") if scene.durable_queues else ("RetryLater",)
    errors = [text for text in seen if text and not any(wait in text for wait in waits)]
    assert errors == [], "globex saw an error or a signal"


def check_no_step_repeated(scene):
    finished = set()
    for call in scene.provider.calls:
        assert call.prompt not in finished, f"{call.prompt} was asked again after it had finished"
        if call.reply == call.prompt and not call.unusable:
            finished.add(call.prompt)
    # That allows the repetition of an interrupted step, which is wrong if the cluster recorded it after all.
    keys = [event["aggregate"]["id"] for event in scene.api("GET", "/events?types=once.completed")["events"]]
    keys += [task["taskKey"] for task in scene.api("GET", "/tasks?state=SUCCEEDED")["tasks"]]
    assert [key for key, count in Counter(keys).items() if count > 1] == [], "recorded twice"


def check_no_effect_repeated(scene):
    """Only a struck step and its caller may run again, and with the same key."""
    runs = Counter((attempt.split()[0], step, key) for attempt, step, key in scene.effects())
    assert len(runs) == len({run[:2] for run in runs}) == len({run[2] for run in runs}), "each step needs its own key"
    struck = {"a": ["research", "a", "b"], "mail": ["mail"], "remind": ["remind"]}.get(scene.row.step.name, [])
    # A step that waits for an answer runs again to receive it.
    repeated = {run[:2] for run, count in runs.items() if count > 1 and run[1] != "confirm"}
    assert repeated <= {("acme", step) for step in struck}


def check_questions_kept_their_ids(scene, customer):
    calls = [call for call in scene.provider.calls if call.attempt.startswith(f"{customer} ")]
    mails = {call.prompt for call in calls if call.step in ("mail", "remind")}
    assert len(mails) == len(scene.links(customer)) == 2, mails


def check_history_explains_the_result(scene):
    contents = [step.content for step in scene.job("acme").steps(content=True)]
    result = scene.expected_result("acme")
    assert (contents[-2].text, contents[-1].result) == (result, result), "the last reply, and the step that used it"
    assert [(each.topic, each.result) for each in contents if each.topic] == [("approval", "acme")]


def check_ended_attempts_paid_no_more(scene):
    calls = enumerate(scene.provider.calls)
    assert [call for number, call in calls if number >= scene.ended.get(call.attempt, math.inf)] == [], "a late call"


def charges(scene):
    rows = scene.api("GET", "/spending?by=tag&tag=customer")["spending"]
    return {row["name"]: (Decimal(row["amount"]), Decimal(row.get("estimated", 0))) for row in rows}


def check_charges(scene, customers=("acme", "globex")):
    fee = FEE if scene.row.program == "waiting" else 0
    bills = {customer: scene.provider.expected_charges(customer) for customer in customers}
    assert charges(scene) == {customer: (bill + fee, estimates) for customer, (bill, estimates) in bills.items()}
    for customer, (bill, _) in bills.items():
        assert scene.run_of(customer).spent("per-customer") == bill + fee
    assert {Decimal(key["reserved"]) for key in scene.rs.budgets.keys("per-customer")} == {0}


def play(row, folder, start_worker):
    with Scene(row, folder, start_worker) as scene:
        try:
            scene.open()
            row.incident(scene)
            assert scene.outcome("acme") == scene.expected_result("acme")
            assert "finished" in [event.type for event in scene.job("acme").events()]
            check_other_customer(scene)
            scene.wait(lambda: not scene.running(""), "all handlers to exit")
            check_ended_attempts_paid_no_more(scene)
            check_no_step_repeated(scene)
            check_no_effect_repeated(scene)
            check_charges(scene)
            if row.program == "durable":
                check_history_explains_the_result(scene)
            if row.program == "large":
                assert len(list(folder.glob("store/*.json"))) == 4, "a result and a message of each customer"
            if row.program == "asking":
                check_questions_kept_their_ids(scene, "acme")
        except Exception as error:
            error.add_note("\n".join([*map(" | ".join, scene.journal()), *map(str, scene.provider.calls)]))
            raise


@pytest.fixture(scope="module")
def outcomes(request, tmp_path_factory):
    """Start all selected rows, each on its own server, and return their futures. With xdist, use `--dist loadfile`."""
    selected = [item.callspec.params["row"] for item in request.session.items if item.module is request.module]
    with ExitStack() as stack:
        workers = stack.enter_context(worker_starters({row.kind for row in selected}, tmp_path_factory.mktemp("node")))
        # The rows' servers close in any order, so this one restores the environment.
        stack.enter_context(runstate.testing.server())
        # Pytest would mix the warnings of all rows. A failure shows its own row's journal instead.
        logger = logging.getLogger("runstate")
        stack.callback(logger.setLevel, logger.level)
        logger.setLevel(logging.ERROR)
        pool = ThreadPoolExecutor(CONCURRENT_ROWS)
        stack.callback(pool.shutdown, cancel_futures=True)
        playable = [row for row in selected if row.kind in workers]
        yield {row: pool.submit(play, row, tmp_path_factory.mktemp("row"), workers[row.kind]) for row in playable}


@pytest.mark.parametrize("row", list(rows()))
def test_request_finishes_after_an_incident_and_pays_for_nothing_twice(row, outcomes):
    if row not in outcomes:
        pytest.skip(f"the TypeScript SDK is not tested: {node_sdk.node_problem()}")
    outcomes[row].result()
