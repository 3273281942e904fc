"""Check the generations that forgets and retries start, by comparing worker histories with events and audit records.

The checkers in the workloads `once`, `queue` and `expiry` cover the results that callers receive.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from itertools import pairwise
from typing import Any

from chaos.history import History
from chaos.workloads import expiry, once
from chaos.workloads.evidence import Evidence
from runstate_statemachine.core.audit import ROWS_OF_SPACE_MAX


def _events(evidence: Evidence, *types: str) -> Iterator[tuple[str, str, Mapping[str, Any]]]:
    """Yield the type, subject and payload of each event of these types, in log order."""
    for event in evidence.events:
        if event["type"] in types:
            yield event["type"], event["aggregate"]["id"], event["payload"]


def _audited(evidence: Evidence, operation: str) -> list[Mapping[str, Any]]:
    return [row for row in evidence.audit if row["operation"] == operation]


def check_forgets(evidence: Evidence) -> Iterator[str]:
    """Check that a once key is completed once per generation, and forgotten once per call that says so."""
    done: set[str] = set()
    forgotten: Counter[str] = Counter()
    for kind, key, _ in _events(evidence, "once.completed", "once.forgotten"):
        if kind == "once.forgotten":
            forgotten[key] += 1
            done.discard(key)
        elif key in done:
            yield f"{key} was completed twice in one generation"
        elif key not in expiry.TTLS_MS:
            done.add(key)
    calls = {once.key_of(number): found for number, found in once.forgets_by_number(evidence).items()}
    for key in sorted(forgotten.keys() | calls.keys()):
        outcomes = Counter(one.deleted for one in calls.get(key, ()))
        if not outcomes[True] <= forgotten[key] <= outcomes[True] + outcomes[None]:
            yield (
                f"{key} was forgotten {forgotten[key]} times, by {outcomes[True]} calls that reported it and "
                f"{outcomes[None]} with an unknown outcome"
            )


def check_successors(evidence: Evidence) -> Iterator[str]:
    """Check that only a failed task has a successor, that it has one, and that each retry led to it."""
    successors: defaultdict[str, set[str]] = defaultdict(set)
    failed: set[str] = set()
    for kind, task, payload in _events(evidence, "task.failed", "task.resubmitted", "task.submitted"):
        if kind == "task.failed":
            failed.add(task)
        elif kind == "task.resubmitted":
            if task not in failed:
                yield f"{task} was retried although it had not failed"
            successors[task].add(payload["retriedAs"])
        elif "retryOf" in payload:
            successors[payload["retryOf"]].add(task)
    for fact in evidence.of("queue.retried"):
        if fact["latest"] not in _descendants(fact["task"], successors):
            yield f"the retry of {fact['task']} led {fact.worker} to {fact['latest']}, which does not succeed it"
    for fact in evidence.of("queue.successor"):
        successors[fact["task"]].add(fact["successor"])
    for fact in evidence.of("queue.did"):
        if fact.told.get("retry_of"):
            successors[fact["retry_of"]].add(fact["task"])
    for task, found in successors.items():
        if len(found) > 1:
            yield f"{task} has {len(found)} successors: {', '.join(sorted(found))}"


def _descendants(task: str, successors: Mapping[str, set[str]]) -> set[str]:
    found: set[str] = set()
    newest = {task}
    while newest := {each for one in newest for each in successors.get(one, ())} - found:
        found |= newest
    return found


def check_fencing(evidence: Evidence) -> Iterator[str]:
    """Check that tokens of earlier generations are rejected, and that fencing numbers increase across generations."""
    for fact in evidence.of("once.stale") + evidence.of("queue.stale"):
        if fact["accepted"]:
            yield f"{fact['request']} accepted the token of an earlier generation from {fact.worker}"
    yield from _check_once_fencing_numbers(evidence)
    yield from _check_task_fencing_numbers(evidence)


def _check_once_fencing_numbers(evidence: Evidence) -> Iterator[str]:
    latest: dict[str, int] = {}
    for kind, key, payload in _events(evidence, "once.acquired", "once.completed"):
        number, before = payload["generation"], latest.get(key, 0)
        if kind == "once.completed":
            if number != before:
                yield f"{key} was completed with fencing number {number} while its holder had {before}"
            continue
        if number <= before:
            yield f"{key} was acquired with fencing number {number} after {before}"
        latest[key] = number


def _check_task_fencing_numbers(evidence: Evidence) -> Iterator[str]:
    by_attempt: defaultdict[str, list[int]] = defaultdict(list)
    for fact in sorted(evidence.of("queue.fenced"), key=lambda fact: fact["attempt"]):
        by_attempt[fact["task"]].append(fact["generation"])
    inherited: defaultdict[str, int] = defaultdict(int)
    submitted: set[str] = set()
    for kind, task, payload in _events(evidence, "task.submitted", "task.resubmitted"):
        if kind == "task.submitted":
            submitted.add(task)
        elif (successor := payload["retriedAs"]) not in submitted:  # a task that already exists keeps its numbers
            inherited[successor] = max(inherited[successor], inherited[task], *by_attempt[task])
    for task, numbers in by_attempt.items():
        for earlier, later in pairwise([inherited[task], *numbers]):
            if later <= earlier:
                yield f"{task} was delivered with fencing number {later} after {earlier}"


def check_audit(evidence: Evidence) -> Iterator[str]:
    """Check that forgets and retries match the audit records, and that bulk retries report what they did."""
    evidence = _within_audit_log(evidence)
    forgotten = Counter((key, payload["generation"]) for _, key, payload in _events(evidence, "once.forgotten"))
    recorded = Counter(
        (row["request"]["key"], row["answer"].get("generation")) for row in _audited(evidence, "once.forget")
    )
    for key, number in forgotten - recorded:
        yield f"{key} was forgotten after fencing number {number} without an audit record"
    for key, number in recorded - forgotten:
        yield f"the audit log has a forget of {key} after fencing number {number} that did not happen"
    yield from _check_retry_audit(evidence)


def _within_audit_log(evidence: Evidence) -> Evidence:
    """Drop the evidence that may predate the audit log, if a long run has filled it."""
    times = [row["at"] for row in evidence.audit if row["actor"] == "key"]
    if len(times) < ROWS_OF_SPACE_MAX:
        return evidence
    oldest = min(times)
    events = [event for event in evidence.events if event["createdAt"] > oldest]
    audit = [row for row in evidence.audit if row["at"] > oldest]
    return replace(evidence, history=History([]), events=events, audit=audit)


def _check_retry_audit(evidence: Evidence) -> Iterator[str]:
    """An event and the audit record of its operation have the same timestamp, that of their log entry."""
    successors: defaultdict[str, set[str]] = defaultdict(set)
    replaced: Counter[str] = Counter()
    for event in evidence.events:
        if event["type"] == "task.resubmitted":
            successors[event["createdAt"]].add(event["payload"]["retriedAs"])
            replaced[event["createdAt"]] += 1
    single = {(row["at"], row["answer"]["taskId"]) for row in _audited(evidence, "tasks.retry")}
    bulk: Counter[str] = Counter()
    for row in _audited(evidence, "tasks.retry-many"):
        bulk[row["at"]] += row["answer"]["changed"]
    for at in sorted(successors.keys() | bulk.keys()):
        others = sorted(task for task in successors[at] if (at, task) not in single)
        if len(others) > bulk[at]:
            yield f"retries at {at} led to {', '.join(others)}, but the audit log records {bulk[at]} of them"
        if bulk[at] > replaced[at]:
            yield f"a bulk retry at {at} counted {bulk[at]} tasks, but {replaced[at]} were retried"
    if (reported := sum(fact["count"] for fact in evidence.of("queue.retried_all"))) > bulk.total():
        yield f"bulk retries reported {reported} tasks to workers, but the audit log records {bulk.total()}"


def check_coverage(evidence: Evidence) -> Iterator[str]:
    """Check that the run did what the other checks are about. Otherwise they pass without evidence."""
    retried = {task for _, task, _ in _events(evidence, "task.resubmitted")}
    happened = {
        "forgot a result": any(fact["deleted"] for fact in evidence.of("once.forgot")),
        "retried one job": evidence.of("queue.retried"),
        "retried jobs in bulk": any(fact["count"] for fact in evidence.of("queue.retried_all")),
        "retried a failure of a gather": any(fact["task"] in retried for fact in evidence.of("queue.gather_failed")),
        "finished an attempt late": evidence.of("queue.late"),
        "sent the token of a forgotten result": evidence.of("once.stale"),
        "sent the token of a retried job": evidence.of("queue.stale"),
    }
    for what, found in happened.items():
        if not found:
            yield f"no worker {what}"


INVARIANTS: dict[str, Callable[[Evidence], Iterator[str]]] = {
    "a forget starts one generation, which has at most one result": check_forgets,
    "a failed task has at most one successor": check_successors,
    "earlier generations stay fenced": check_fencing,
    "each forget and retry has an audit record": check_audit,
    "workers forget, retry and time out in every way": check_coverage,
}
