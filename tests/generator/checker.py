"""Compare what a program did with the oracle."""

import re
import time
from collections import Counter
from datetime import datetime

from tests.generator.language.programs import may_time_out, walk
from tests.generator.logs import TREE_ERRORS

REPEATABLE = {"plain"}  # the kinds of effect that any replay may run again
# Those that are steps.
STEPS = {"effect", "failing-effect", "flaky-effect", "receive", "receive-any", "paid", "guarded-paid"}
STEPS |= {"notify", "flaky-notify"}
STARTS_PER_GENERATION = 20  # allows for all attempts, and for the interruptions
STARTS_PER_NODE = 3
# For which a handler may go on after its job has started again. A worker knows when its lease expires, but it can take
# a default lease to learn of a cancellation.
SUPERSEDED_SECONDS = 1
CANCELLED_SECONDS = 35
FOREVER_SECONDS = 7 * 86_400
PASSING_ERROR = re.compile(r"the service is down once, for (\S+)")


def check_running(trace):
    """Yield the problems that can show at any time."""
    yield from _check_choices(trace)
    yield from _check_answers(trace)
    yield from _check_question_ids(trace)
    yield from _check_starts(trace)
    yield from _check_errors(trace)
    yield from _check_waits(trace)
    yield from _check_superseded(trace)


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
    yield from _check_order(trace, oracle)
    yield from _check_undone(trace, oracle)
    yield from _check_keys(trace)
    yield from _check_keys_of_tries(trace)
    yield from _check_passing_errors(trace)
    yield from _check_reopened(trace)
    yield from _check_unread_answers(trace)
    for job_id in sorted(trace.discarded):
        if trace.tasks[job_id]["state"] == "SUCCEEDED":
            yield f"{trace.tasks[job_id]['label']} has run to its end, although the retry from a step had discarded it"


def check_abandoned(trace, agents, last_worker):
    """Yield the problems of a tree that was ended for good, once no lease of `last_worker` is left."""
    for task in trace.tasks.values():
        if task["label"] in agents and task["state"] in ("PENDING", "RUNNING"):
            yield f"{task['label']} has survived the cancellation"
    for call in trace.calls:
        if call.agent in agents and call.worker > last_worker:
            yield f"{call.tag} began after the cancellation"
    yield from _check_repeats(trace, trace.oracle())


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


def _check_unread_answers(trace):
    """An accepted answer is read, unless its job has not succeeded, or an error may have overtaken the answer."""
    read = {note.tag for note in trace.notes if note.kind == "got"}
    for tag in sorted(trace.answers.keys() - read):
        agent = trace.agent_of(tag)
        states = {task["state"] for task in trace.tasks.values() if task["label"] == agent and "retriedAs" not in task}
        seen = trace.seen_before_answers.get(tag, 0)
        earlier = [note for note in trace.notes[:seen] if note.agent == agent]
        later = [note for note in trace.notes[seen:] if note.agent == agent]
        is_overtaken = any(note.kind == "threw" for note in later) or _is_between_workers(earlier, later)
        if states == {"SUCCEEDED"} and not (is_overtaken or trace.is_discarded_question(tag)):
            yield f"{tag} has accepted an answer that nothing has read"


def _is_between_workers(earlier, later):
    """Return whether an answer came after an error, but before another worker made the first call that follows it.

    Only that call withdraws the questions that the error has cancelled.
    """
    workers = {note.worker for note in earlier if note.kind == "threw"}
    followed = {note.tag for note in earlier if note.kind == "followed"}
    follows = (note for note in later if (note.kind, note.choice) == ("followed", "failed"))
    return bool(workers) and any(note.tag not in followed and note.worker not in workers for note in follows)


def _check_waits(trace):
    """A job that sleeps for good lists what it waits for. Otherwise nobody could supply that."""
    for task in trace.tasks.values():
        if task["state"] == "PENDING" and "delayedUntil" in task and "waitsFor" not in task:
            seconds = datetime.fromisoformat(task["delayedUntil"]).timestamp() - time.time()
            if seconds > FOREVER_SECONDS:
                yield f"{task['label']} sleeps for something that nobody can supply"


def _check_superseded(trace):
    """A handler enters no step after its job has started again."""
    superseded_at = {}
    latest = {}
    seconds = CANCELLED_SECONDS if trace.cancelled or trace.edition > 1 else SUPERSEDED_SECONDS
    for note in sorted((note for note in trace.notes if note.kind == "started"), key=trace.start_of):
        if note.owner in latest:
            superseded_at[latest[note.owner]] = note.at
        latest[note.owner] = note.worker, note.start
    for note in trace.notes:
        if note.kind == "entered" and note.at > superseded_at.get((note.worker, note.start), note.at) + seconds:
            yield f"worker {note.worker} has entered the step {note.tag} after it had lost the job"
            return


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
        if error and error.startswith("DivergedError") and "step 'build-" in error and trace.had_deploy:
            continue  # a job that had failed on it would be reported as such
        if error and "lease" not in error and not (trace.style.is_tree and re.search(TREE_ERRORS, error)):
            yield f"an attempt of {task['label']} has failed: {error}"


def _check_repeats(trace, oracle):
    """An effect may run again only if its worker lost the job, and no other effect has used its result."""
    last_calls = {}
    used = set()
    final = set()  # an agent's failure discards nothing that a step has used
    for call in trace.calls:
        last = last_calls.get(call.tag)
        if last is not None and trace.start_of(call) < trace.start_of(last):
            continue  # a cancelled handler was overtaken by its successor
        is_discardable = last is not None and call.tag not in final and trace.may_have_discarded(last)
        is_retry = last is not None and last.kind in ("flaky-effect", "flaky-notify") and last.status is not None
        is_repeatable = call.kind in REPEATABLE or (trace.may_have_cancelled(call) and call.tag not in used)
        if last is not None and not (is_repeatable or is_discardable or is_retry):
            if (call.start and trace.start_of(call) == trace.start_of(last)) or not trace.may_have_lost(last):
                yield f"{call.tag} ran again, although worker {last.worker} could record it"
            elif call.tag in used:
                yield f"{call.tag} ran again after its result was used"
        last_calls[call.tag] = call
        used.discard(call.tag)  # nothing has used the result of this run yet
        used.update(oracle.effects.get(call.tag, ()))
        if call.kind in STEPS:
            final.update(oracle.effects.get(call.tag, ()))


def _check_order(trace, oracle):
    """A step waits for the end of a stream that has asked for it. A crash could otherwise lose that reply."""
    for call in (call for call in trace.calls if call.kind in STEPS):
        for tag in sorted(call.open_streams.intersection(oracle.effects.get(call.tag, ()))):
            yield f"{call.tag} began before the stream {tag} had ended"


def _check_undone(trace, oracle):
    """A step after an error makes that error final, so only an operator can make the failed work go on."""
    undone = {}  # the step that has undone each effect
    for call in trace.calls:
        undo = undone.get(call.tag)
        if undo is not None and trace.start_of(call) >= trace.start_of(undo):
            lineage = (*trace.members[call.agent].leads, call.agent)
            below = lineage[lineage.index(undo.agent) + 1 :]
            if (trace.retried | trace.cancelled).isdisjoint(below):
                yield f"{call.tag} began after {undo.tag}, which had undone it"
        undone = dict.fromkeys(oracle.undone.get(call.tag, ()), call) | undone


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


def _check_keys_of_tries(trace):
    """All tries of a step have one idempotency key, whether or not an effect uses it."""
    keys = {}
    for note in (note for note in trace.notes if note.kind == "entered"):
        if keys.setdefault((note.worker, note.start, note.routine), note.choice) != note.choice:
            yield f"the step {note.tag} was tried again with another key"


def _check_passing_errors(trace):
    """A failed call runs again. So an error that happens once fails one attempt, unless its worker has lost the job."""
    # Only the last start of an attempt counts, because a pause takes precedence over an error.
    notes = (note for note in trace.notes if note.kind == "started" or (note.kind, note.tag) == ("raised", note.agent))
    ends = {(note.task, note.attempt): note for note in notes}
    errors = Counter(
        error[1]
        for note in ends.values()
        if (error := PASSING_ERROR.fullmatch(note.choice or ""))
        if (note.agent, note.worker) not in trace.lost and note.worker not in trace.stopped_by
    )
    for tag, attempts in sorted(errors.items()):
        if attempts > 1:
            yield f"{tag} has failed once, but {attempts} attempts have ended with that error"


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
