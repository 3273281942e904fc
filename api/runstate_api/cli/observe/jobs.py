"""`runstate jobs`: list a space's jobs with their holders and outcomes."""

import argparse
from collections.abc import Iterator
from datetime import datetime
from itertools import islice
from typing import TYPE_CHECKING

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.listing import Row, add_list_options, add_run_option, find_queue, first_line, show
from runstate_api.cli.common.run_lookup import find_run
from runstate_api.cli.common.task_details import NO_DEADLINE
from runstate_api.cli.common.task_lookup import UNFINISHED
from runstate_api.cli.core.durations import age, relative

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

STATES = ("UNFINISHED", *UNFINISHED, "SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED", "ALL")


def register(commands: "Commands") -> None:
    jobs = commands.add_parser(
        "jobs",
        aliases=["tasks"],
        help="list jobs",
        description="List a space's jobs. By default, show running jobs and then pending ones. Use `runstate "
        "explain JOB` to see why a job has not started. "
        "LABEL describes the input, or is the job's key if it has no label.",
    )
    jobs.add_argument(
        "--state",
        type=str.upper,
        choices=STATES,
        default=STATES[0],
        help="show only jobs in this state (default: %(default)s)",
    )
    jobs.add_argument("--queue", metavar="QUEUE", help="show only jobs in this queue (name or ID)")
    add_run_option(jobs, "show only jobs in this run")
    jobs.add_argument(
        "--descendants",
        action="store_true",
        help="with --run, include the jobs of its child runs and groups (requires feature level 3)",
    )
    add_list_options(jobs, _run, "jobs")


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    if arguments.descendants:
        space.require_feature_level(3, "`runstate jobs --descendants`")
    queues = space.get("/mailboxes")["mailboxes"]
    queue_id = None if arguments.queue is None else find_queue(queues, arguments.queue)
    rows = list(islice(_rows(space, arguments, find_run(space, arguments.of_run), queue_id), arguments.limit + 1))
    names = {queue["id"]: queue["name"] for queue in queues}
    cells = (
        (
            task["id"],
            task["state"],
            names.get(task["mailboxId"]),
            task.get("label") or task["taskKey"],
            age(task["createdAt"], space.now),
            task["attempt"],
            task.get("holder"),
            _details(task, space),
        )
        for task in rows
    )
    which = "" if arguments.state == "ALL" else f"{arguments.state.lower()} "
    empty = f"no {which}jobs found" + ("" if not which else "; use --state all to include every state")
    headings = ("ID", "STATE", "QUEUE", "LABEL", "AGE", "ATTEMPT", "HOLDER", "DETAILS")
    return show(arguments, rows, headings, cells, cut=("QUEUE", "LABEL", "HOLDER", "DETAILS"), empty=empty)


def _rows(space: SpaceReader, arguments: argparse.Namespace, run_id: str | None, queue_id: str | None) -> Iterator[Row]:
    states = {"UNFINISHED": UNFINISHED, "ALL": (None,)}.get(arguments.state, (arguments.state,))
    below = "true" if arguments.descendants else None
    filters = {"scopeId": run_id, "mailboxId": queue_id, "includeDescendants": below}
    for state in states:
        yield from space.rows("/tasks", "tasks", arguments.limit + 1, state=state, **filters)


def _details(task: Row, space: SpaceReader) -> str:
    """Return a short detail about the task's current state."""
    if "retriedAs" in task:
        return f"retried as {task['retriedAs']}"
    if "endedAt" in task:
        reason = first_line(task.get("outcomeReason") or "")
        if reason == "attempts_exhausted" and task.get("lastError"):
            reason += f"; last error: {first_line(task['lastError'])}"
        return f"ended {age(task['endedAt'], space.now)} ago" + (f": {reason}" if reason else "")
    details = [f"partition {task['partition']!r}"] if "partition" in task else []
    if "leaseExpiresAt" in task:
        details.append(f"lease expires {relative(task['leaseExpiresAt'], space.now)}")
    elif task.get("postponed"):
        wakes = task["delayedUntil"]
        delay = datetime.fromisoformat(wakes) - datetime.fromisoformat(task.get("startedAt") or wakes)
        is_wait = "steps" in task and delay >= NO_DEADLINE
        details.append("waiting for a message" if is_wait else f"postponed, wakes {relative(wakes, space.now)}")
    else:
        if "delayedUntil" in task:
            details.append(f"ready {relative(task['delayedUntil'], space.now)}")
        if "lastError" in task:
            details.append(f"retrying after error: {first_line(task['lastError'])}")
    return "; ".join(details)
