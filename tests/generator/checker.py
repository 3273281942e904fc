"""Compare what a program did with the oracle."""

import re
from collections import Counter
from dataclasses import dataclass, field
from functools import cached_property

from tests.generator.language.programs import Style, may_time_out, mix, walk, walk_own
from tests.generator.language.trees import members_of, raises_by_default
from tests.generator.oracle import Oracle

REPEATABLE = {"plain"}  # the kinds of effect that any replay may run again
# Those that are steps.
STEPS = {"effect", "failing-effect", "receive", "receive-any", "paid", "guarded-paid", "notify", "flaky-notify"}
# Those that a failed attempt discards from its tail.
DISCARDABLE = {"model", "down-model", "flaky-model", "stream", "cut-stream", "failing-effect"}
STARTS_PER_GENERATION = 20  # allows for all attempts, and for the interruptions
STARTS_PER_NODE = 3

# The errors of a tree: an outage, a cap, a cancelled sub-agent, a swallowed model error, or a kill in the last attempt.
TREE_ERRORS = (
    r"the service is down|budget 'requests\[|is CANCELLED|results were not accepted|returned although its"
    r"|no attempts are left; last error: the worker died"
)
# A worker may log only these. Any other warning is a fault, such as one of a limit, or of restarts without progress.
EXPECTED_WARNINGS = [
    rf"failed [io]n attempt \d+( and will (not )?be retried)?: .*({TREE_ERRORS})",  # neither, if it was cancelled
    rf"(\(record \d+\) failed|The first error): .*({TREE_ERRORS})",
    r"(be retried|\(record \d+\) failed): .*(must stop|was lost|no longer valid|run (has )?ended)",
    r"step 'failing-effect' \(record \d+\) failed",
    r"\(record \d+\) failed: (status (400|503)|TimeoutError: gather)",
    r"was lost: the (token is no longer valid: the task was cancelled|task is no longer needed)",
    r"failed after it had only replayed its history",  # a hint, if an outage follows a model call or a caught error
    r"keeps its worker while it waits for other jobs",  # a hint after a minute
    # A sub-agent's failure can leave a step before the step's other branch has replayed its records.
    r"restarts once, because its replay failed before .*: TaskFailedError",
    r"step 'step' \(record \d+\) has failed before it came back",
    r"is stopping because it received SIGTERM",
    r"because it waits for jobs that no worker has taken",
    r"so it waits for a worker with at least that version",
]


@dataclass(frozen=True)
class Note:
    """What a handler has done besides its effects. The other attributes are those of a `provider.Call`.

    Attributes:
        kind: "started", "raised", "chose", or "followed" if a step or a wait is known to have followed the choice. Or
            "got", if `ask` has returned. Its choice is then the answer, or "late". Or "entered" at the start of a
            step, or "wrote" at the end of a `part` block, whose name is the tag and whose text is the choice.
        routine: The number of the enclosing step's record, or 0 in the handler.
    """

    request: str
    kind: str
    tag: str
    worker: int
    start: int
    choice: str | None = None
    agent: str = ""
    owner: str | None = None
    routine: int = 0


@dataclass
class Trace:
    """One program, and what a trial has seen of it. An agent is named by the ID of its node.

    Attributes:
        calls: The runs of its effects, in the order in which they began.
        notes: The notes of its handlers.
        tasks: Each generation of its agents' jobs by its ID, as last listed. Its `label` is the agent.
        answered: The tags of the `receive` nodes that have been sent their message.
        question_ids: Each ID that was listed for an `ask`, with its tag.
        answers: The answer that the cluster has accepted, by the tag of its `ask`.
        cancelled: The agents that the operator has cancelled.
        retried: The agents that the operator has retried.
        lost: The agents, each with a worker that could not record its work, because of a kill or a cancellation.
        stopped_by: The workers that were shut down.
    """

    name: str
    style: Style
    program: dict
    calls: list = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)
    tasks: dict[str, dict] = field(default_factory=dict)
    answered: set[str] = field(default_factory=set)
    question_ids: dict[str, str] = field(default_factory=dict)
    answers: dict[str, str] = field(default_factory=dict)
    cancelled: set[str] = field(default_factory=set)
    retried: set[str] = field(default_factory=set)
    lost: set[tuple[str, int]] = field(default_factory=set)
    stopped_by: set[int] = field(default_factory=set)

    @cached_property
    def members(self):
        return members_of(self.program)

    def node_of(self, tag):
        return next(node for node in walk(self.program) if node["id"] == tag.partition(".")[0])

    @property
    def is_agent(self):
        return self.program["is_agent"]

    @property
    def version(self):
        """The version that its first effect saw, or None before that. A tree's effects do not show it."""
        if not self.calls or self.style.is_tree:
            return None
        return 1 if self.calls[0].tag in Oracle(self.program, mix(self.name, "1")).effects else 2

    def oracle(self, answered=None):
        version = self.version or 1
        failures = [task for task in self.tasks.values() if task["state"] == "FAILED"]
        uncapped = self.cancelled | {task["label"] for task in failures if "cause" not in task}
        failed = uncapped | {task["label"] for task in failures}
        return Oracle(
            self.program,
            self.name if self.style.is_tree else mix(self.name, str(version)),
            version=version,
            answered=answered,
            answers=self.answers,
            choices={note.tag: note.choice for note in self.choices()},
            failed=failed,
            capped=failed - uncapped,
        )

    def choices(self):
        """Return the notes of choices by the start of their handler, as a cancelled one can outlast its successor."""
        return sorted((note for note in self.notes if note.kind in ("chose", "followed")), key=_start_of)

    def keeps_worker(self, agent):
        """Return whether an agent keeps its worker while it waits for sub-agents."""
        is_lead = any(agent in member.leads for member in self.members.values())
        return is_lead and self.members[agent].agent["queue"] == "keeping"

    def is_first_run(self, call):
        return call is next(each for each in self.calls if each.tag == call.tag)

    def may_have_lost(self, call):
        """Return whether a worker could not keep an effect. A shutdown waits only for steps and recorded calls."""
        is_unrecorded = call.kind == "embedding" or (call.kind == "once" and self.style.bare_leaves is not None)
        # A step's error is dropped if the shutdown has already interrupted a parallel branch.
        is_unrecorded |= call.kind == "failing-effect"
        return (call.agent, call.worker) in self.lost or (is_unrecorded and call.worker in self.stopped_by)

    def may_have_discarded(self, call):
        failures = (note for note in self.notes if note.kind == "raised" and note.agent == call.agent)
        return call.kind in DISCARDABLE and any(_start_of(note) >= _start_of(call) for note in failures)

    def is_checking_stream(self):
        """Return whether a call about a stream may be recorded, although the stream is not."""
        checked = {call.tag for call in self.calls if call.tag.endswith(".check") and call.released.done()}
        return bool(checked - {call.tag.replace(".end", ".check") for call in self.calls if call.kind == "effect"})

    def open_receives(self):
        """Return a call of each `receive` node that has no message."""
        calls = (call for call in self.calls if call.kind in ("receive", "receive-any"))
        return list({call.tag: call for call in calls if call.tag not in self.answered}.values())


def _start_of(event):
    return event.worker, event.start


def check_running(trace):
    """Yield the problems that can show at any time."""
    yield from _check_choices(trace)
    yield from _check_answers(trace)
    yield from _check_question_ids(trace)
    yield from _check_starts(trace)
    yield from _check_errors(trace)


def check_sleeping(trace):
    """Yield the problems of a job that waits: the effects that it could have run first."""
    oracle = trace.oracle(trace.answered)
    for tag in sorted(oracle.effects.keys() - oracle.notifications - {call.tag for call in trace.calls}):
        yield f"the job sleeps although {tag} could run"


def check_finished(trace, result):
    """Yield the problems of a program whose root has succeeded."""
    oracle = trace.oracle()
    yield from oracle.problems
    if result != oracle.result:
        yield f"the result is {result!r}, not {oracle.result!r}"
    tags = {call.tag for call in trace.calls}
    for tag in sorted(oracle.required - tags):
        yield f"{tag} never ran"
    for tag in sorted(tags - oracle.effects.keys()):
        yield f"{tag} ran, but is not an effect of the program"
    yield from _check_repeats(trace, oracle)
    yield from _check_keys(trace)
    yield from _check_reopened(trace)


def check_abandoned(trace, agents, last_worker):
    """Yield the problems of a tree that was ended for good, once no lease of `last_worker` is left."""
    for task in trace.tasks.values():
        if task["label"] in agents and task["state"] in ("PENDING", "RUNNING"):
            yield f"{task['label']} has survived the cancellation"
    for call in trace.calls:
        if call.agent in agents and call.worker > last_worker:
            yield f"{call.tag} began after the cancellation"
    yield from _check_repeats(trace, trace.oracle())


def check_log(log, traces=()):
    """Yield the unexpected warnings in a worker's log, such as those of a limit or of restarts without progress."""
    for line in log.splitlines():
        if not line.startswith("runstate:"):
            continue
        jobs = [(trace, task["label"]) for trace in traces for task in trace.tasks.values() if _is_about(line, task)]
        if "`runstate.agent`" in line:
            is_expected = any(not trace.is_agent and _is_due(line, trace.members[agent]) for trace, agent in jobs)
        else:
            is_expected = any(re.search(each, line) for each in EXPECTED_WARNINGS)
            is_expected |= any(_is_harmless(line, trace, trace.members[agent].agent) for trace, agent in jobs)
        if not is_expected:
            yield f"the worker warned: {line}"


def _is_about(warning, task):
    if "have no item in the result" in warning:  # it names no job, so it may be about any that has failed
        return task["state"] in ("FAILED", "CANCELLED")
    return task["id"] in warning


def _is_due(warning, member):
    """Return whether a job of a plain queue does what a warning recommends `runstate.agent` for."""
    kinds = {node["kind"] for node in walk_own(member.agent)}
    if "has closed a model's stream" in warning:
        return not kinds.isdisjoint({"closed-stream", "cut-stream"})
    if "may get an incomplete result" in warning:
        return "down-model" in kinds
    if "have no item in the result" in warning:
        return "need" in member.caller and raises_by_default(member.caller)
    # To the worker, a wait beside another branch looks like a lost race. A choice that really changes fails elsewhere.
    if "that it had gone on without" in warning:
        return {"parallel", "raise"} <= kinds and not kinds.isdisjoint({"call", "sub-agents"})
    return False


def _is_harmless(warning, trace, agent):
    """Return whether an agent can get a warning although it is correct, because of its timing."""
    is_keeping = agent["queue"] == "keeping"
    branches = [node for node in walk_own(agent) if node["kind"] in ("parallel", "consultation")]
    if "has a message that it cannot receive" in warning:
        return not trace.style.is_tree  # its child jobs need no answer, so the message is only late
    if "starts only at its next wake" in warning:
        return bool(branches)  # a slow branch looks idle
    if "has met an error, but cannot start again" in warning:  # these sub-agents need no answer either
        nodes = [node for branch in branches for node in walk_own(branch)]
        return is_keeping and any(node["kind"] == "tool" or node.get("accept") for node in nodes)
    if "nothing reads that stream meanwhile" in warning:  # its check is slow, and another branch starts a step
        return any(node["kind"] in ("checked-stream", "closed-stream") for each in branches for node in walk_own(each))
    if "sleeps until its wait for 'other jobs' ends" in warning:  # the winner has ended just as the pause began
        return not is_keeping and any(node["kind"] == "race" for node in walk_own(agent))
    return False


def _check_choices(trace):
    """No handler changes a choice that a step or a wait has followed."""
    followed = {}
    changes = {}
    for note in trace.choices():
        if followed.get(note.tag, note.choice) != note.choice:
            changes[note.tag] = note.choice
        elif note.kind == "followed":
            followed[note.tag] = note.choice
    for tag, choice in changes.items():
        yield f"{tag} changed its choice from {followed[tag]!r} to {choice!r}"


def _check_answers(trace):
    """Each run of an `ask` returns the answer that the cluster has accepted, and times out only without one."""
    for tag, got in sorted({(note.tag, note.choice) for note in trace.notes if note.kind == "got"}):
        expected = trace.answers.get(tag, "late" if may_time_out(trace.node_of(tag)) else None)
        if got != expected:
            yield f"{tag} got {got!r}, but its accepted answer is {trace.answers.get(tag)!r}"


def _check_question_ids(trace):
    """A question has one ID, in all lists and notifications."""
    seen = {*trace.question_ids.items()}
    seen |= {(call.question, call.tag.removesuffix(".notify")) for call in trace.calls if call.question}
    for name, count in sorted(Counter(name for pair in seen for name in pair).items()):
        if count > 1:
            yield f"questions and IDs do not pair up: {sorted(pair for pair in seen if name in pair)}"


def _check_starts(trace):
    """A job starts a few times for each attempt, wait and sub-agent."""
    generations = Counter(task["label"] for task in trace.tasks.values())
    for (agent, tag), starts in Counter((n.agent, n.tag) for n in trace.notes if n.kind == "started").items():
        nodes = len(list(walk(trace.members[agent].agent)))
        if starts > STARTS_PER_GENERATION * max(generations[agent], 1) + STARTS_PER_NODE * nodes:
            yield f"{tag} has started {starts} times"


def _check_errors(trace):
    """A later attempt would hide that one has failed."""
    for task in trace.tasks.values():
        error = task.get("lastError") if task["state"] != "CANCELLED" else None
        if error and "lease" not in error and not (trace.style.is_tree and re.search(TREE_ERRORS, error)):
            yield f"an attempt of {task['label']} has failed: {error}"


def _check_repeats(trace, oracle):
    """An effect may run again only if its worker lost the job, and no other effect has used its result."""
    last_calls = {}
    used = set()
    final = set()  # an agent's failure discards nothing that a step has used
    for call in trace.calls:
        last = last_calls.get(call.tag)
        if last is not None and _start_of(call) < _start_of(last):
            continue  # a cancelled handler was overtaken by its successor
        is_discardable = last is not None and call.tag not in final and trace.may_have_discarded(last)
        is_retry = last is not None and last.kind == "flaky-notify" and last.status is not None
        if last is not None and call.kind not in REPEATABLE and not (is_discardable or is_retry):
            if _start_of(call) == _start_of(last) or not trace.may_have_lost(last):
                yield f"{call.tag} ran again, although worker {last.worker} could record it"
            elif call.tag in used:
                yield f"{call.tag} ran again after its result was used"
        last_calls[call.tag] = call
        used.discard(call.tag)  # nothing has used the result of this run yet
        used.update(oracle.effects.get(call.tag, ()))
        if trace.is_agent and call.kind in STEPS:
            final.update(oracle.effects.get(call.tag, ()))


def _check_keys(trace):
    """All runs of an effect have the same idempotency key, and no other effect has it."""
    keys = {}
    tags = {}
    for call in trace.calls:
        if call.key is None or trace.may_have_discarded(call):
            continue
        first_key = keys.setdefault(call.tag, call.key)
        first_tag = tags.setdefault(call.key, call.tag)
        if call.key != first_key:
            yield f"{call.tag} ran again with another key"
        if call.tag != first_tag:
            yield f"{call.tag} has the key of {first_tag}"


def _check_reopened(trace):
    """A lead that only resumes with its own lead does not reopen a failure, because it may have gone on without it."""
    failures = [task for task in trace.tasks.values() if task["state"] == "FAILED"]
    retried = trace.retried | {task["label"] for task in failures}
    for task in failures:
        member = trace.members[task["label"]]
        is_asked_for = task["label"] in trace.retried or not retried.isdisjoint(member.leads[-1:])
        if "retriedAs" not in task or is_asked_for or member.agent["is_shared"]:
            continue
        if not _may_have_missed_need(trace.members[member.leads[-1]].caller, retried):
            yield f"{task['label']} was reopened, although its lead had neither failed nor been retried"


def _may_have_missed_need(gather, failed):
    """Such a gather cancels its other members, and then passes the retry of its own job on to them."""
    return gather.get("need") and (gather["rejected"] or any(agent["id"] in failed for agent in gather["children"]))
