"""Describe a job's state and what it waits for, in the few words of a table cell."""

from datetime import datetime

from runstate_api.cli.common.listing import Row, first_line
from runstate_api.cli.core.durations import age, relative
from runstate_statemachine.schema.plurals import pluralize

WAITS_SHOWN = 3
QUESTION_HINT = "`runstate questions ID` shows all of a question, and `runstate answer ID VALUE` answers it"


def is_paused(task: Row) -> bool:
    """Return whether a task has freed its worker to wait. An import drops `postponed`, but leaves no attempt used."""
    return bool(task.get("postponed")) or ("waitsFor" in task and "delayedUntil" in task and not task["attempt"])


def has_started(work: Row) -> bool:
    """Return whether a worker has run a task or message. A pause uses no attempt, so that count is not enough."""
    return bool(work.get("attempt") or "startedAt" in work or work.get("steps"))


def state_text(task: Row) -> str:
    """Return a task's state for people. The API counts a paused task as PENDING."""
    return "PAUSED" if is_paused(task) else str(task["state"])


def topics_text(wait: Row) -> str:
    if "questionId" in wait:
        return f"question {wait['questionId']}"
    return " or ".join(map(repr, wait["topics"])) or "any topic"


def awaited_text(wait: Row) -> str:
    return f"{'an answer to' if 'questionId' in wait else 'a message on'} {topics_text(wait)}"


def count_text(waiting: Row) -> str:
    """Format a count of waiting tasks, which the node may have stopped early."""
    return f"{waiting['count']}{'+' if waiting['partial'] else ''}"


def status_details(task: Row, now: datetime) -> str:
    """Return a short detail about the task's current state."""
    if "retriedAs" in task:
        return f"retried as {task['retriedAs']}"
    if "endedAt" in task:
        reason = first_line(task.get("outcomeReason") or "")
        if reason == "attempts_exhausted" and task.get("lastError"):
            reason += f"; last error: {first_line(task['lastError'])}"
        return f"ended {age(task['endedAt'], now)} ago" + (f": {reason}" if reason else "")
    details = [_waits_text(task["waitsFor"], now)] if "waitsFor" in task else []
    if "partition" in task:
        details.append(f"partition {task['partition']!r}")
    if is_paused(task) and "waitsFor" in task:
        return "; ".join(details)
    if "leaseExpiresAt" in task:
        details.append(f"lease expires {relative(task['leaseExpiresAt'], now)}")
    elif is_paused(task):
        details.append(f"wakes {relative(task['delayedUntil'], now)}")
    elif "declinedBy" in task and "delayedUntil" not in task:
        details.append(
            f"declined by build {task['declinedBy'][-1]!r}; `runstate explain {task['id']}` says which to start"
        )
    else:
        if "delayedUntil" in task:
            details.append(f"ready {relative(task['delayedUntil'], now)}")
        if "lastError" in task:
            details.append(f"retrying after error: {first_line(task['lastError'])}")
    return "; ".join(details)


def _waits_text(waits: Row, now: datetime) -> str:
    parts = [
        awaited_text(wait) + (f" (deadline {relative(wait['until'], now)})" if wait["until"] else "")
        for wait in waits["messages"][:WAITS_SHOWN]
    ]
    if len(waits["messages"]) > WAITS_SHOWN:
        parts.append(pluralize(len(waits["messages"]) - WAITS_SHOWN, "more message"))
    if waits["tasks"] or waits["groups"]:
        parts.append(pluralize(len(waits["tasks"]) + sum(group["pending"] for group in waits["groups"]), "job"))
    return f"waiting for {', '.join(parts)}"
