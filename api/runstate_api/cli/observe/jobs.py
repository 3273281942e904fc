"""`runstate jobs`: list a space's jobs with their holders and outcomes."""

import argparse
from collections.abc import Iterator
from datetime import datetime
from itertools import islice

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.listing import (
    Row,
    add_list_options,
    add_run_option,
    add_time_options,
    find_queue,
    notify,
    show,
    time_filter,
)
from runstate_api.cli.common.run_lookup import find_run
from runstate_api.cli.common.task_lookup import UNFINISHED, find_task
from runstate_api.cli.common.task_status import QUESTION_HINT, is_paused, state_text, status_details, topics_text
from runstate_api.cli.core.durations import age, relative
from runstate_api.cli.core.types import Commands

STATES = ("UNFINISHED", *UNFINISHED, "PAUSED", "SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED", "ALL")
WAITING_HEADINGS = ("ID", "QUEUE", "LABEL", "TOPIC", "WAITED", "DEADLINE")


def register(commands: Commands) -> None:
    jobs = commands.add_parser(
        "jobs",
        help="list jobs",
        description="List a space's jobs. By default, show running jobs and then pending ones. Use `runstate "
        "explain JOB` to see why a job has not started. With --search, --build, --since or --until, search jobs in "
        "every state, and show the newest first. "
        "LABEL describes the input, or is the job's key if it has no label.",
    )
    jobs.add_argument(
        "--state",
        type=str.upper,
        choices=STATES,
        help="show only jobs in this state; PENDING includes paused jobs (default: UNFINISHED, or ALL in a search)",
    )
    jobs.add_argument("--queue", metavar="QUEUE", help="show only jobs in this queue (name or ID)")
    add_run_option(jobs, "show only jobs in this run")
    jobs.add_argument(
        "--descendants",
        action="store_true",
        help="with --run, include the jobs of its child runs and groups",
    )
    jobs.add_argument(
        "--waiting",
        action="store_true",
        help="show only jobs that wait for a message or for the answer to a question; implies --descendants",
    )
    jobs.add_argument("--parent", metavar="JOB", help="show only jobs that this job has sent (ID or label)")
    jobs.add_argument("--search", metavar="TEXT", help="show only jobs whose label or key contains this, in any case")
    jobs.add_argument("--build", metavar="BUILD", help="show only jobs whose last attempt ran on this RUNSTATE_BUILD")
    add_time_options(jobs, "jobs")
    add_list_options(jobs, _run, "jobs")


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    arguments.state = arguments.state or ("ALL" if _is_search(arguments) else "UNFINISHED")
    queues = space.get("/mailboxes")["mailboxes"]
    queue_id = None if arguments.queue is None else find_queue(queues, arguments.queue)
    rows = list(islice(_rows(space, arguments, find_run(space, arguments.of_run), queue_id), arguments.limit + 1))
    names = {queue["id"]: queue["name"] for queue in queues}
    if arguments.waiting:
        waits = (_waiting_cells(task, names.get(task["mailboxId"]), space.now) for task in rows)
        status = show(
            arguments, rows, WAITING_HEADINGS, waits, cut=("QUEUE", "LABEL", "TOPIC"), empty="no waiting jobs found"
        )
        if not arguments.json and any("questionId" in wait for task in rows for wait in task["waitsFor"]["messages"]):
            notify(QUESTION_HINT)
        return status
    cells = (
        (
            task["id"],
            state_text(task),
            names.get(task["mailboxId"]),
            task.get("label") or task["taskKey"],
            age(task["createdAt"], space.now),
            task["attempt"],
            task.get("holder"),
            status_details(task, space.now),
        )
        for task in rows
    )
    which = "" if arguments.state == "ALL" else f"{arguments.state.lower()} "
    empty = f"no {which}jobs found" + ("" if not which else "; use --state all to include every state")
    headings = ("ID", "STATE", "QUEUE", "LABEL", "AGE", "ATTEMPT", "HOLDER", "DETAILS")
    return show(arguments, rows, headings, cells, cut=("QUEUE", "LABEL", "HOLDER", "DETAILS"), empty=empty)


def _is_search(arguments: argparse.Namespace) -> bool:
    return any(getattr(arguments, flag) is not None for flag in ("search", "build", "since", "until"))


def _rows(space: SpaceReader, arguments: argparse.Namespace, run_id: str | None, queue_id: str | None) -> Iterator[Row]:
    states = {"UNFINISHED": UNFINISHED, "ALL": (None,)}.get(arguments.state, (arguments.state,))
    below = "true" if arguments.descendants or arguments.waiting else None
    filters = {"scopeId": run_id, "mailboxId": queue_id, "includeDescendants": below}
    if _is_search(arguments):
        filters |= {"search": arguments.search, "build": arguments.build, "includeEnded": "true", "order": "newest"}
        filters |= time_filter(arguments, space.now)
    if arguments.waiting:
        filters["waitsFor"] = "message"
        if states == UNFINISHED:  # the filter implies that, and one pass lists the jobs by age
            states = (None,)
    if arguments.parent is not None:
        filters["parentId"] = find_task(space, arguments.parent)["id"]
    for state in states:
        if state == "PAUSED":  # the API counts a paused job as PENDING
            pending = space.rows("/tasks", "tasks", limit=None, state="PENDING", **filters)
            yield from (task for task in pending if is_paused(task))
        else:
            yield from space.rows("/tasks", "tasks", arguments.limit + 1, state=state, **filters)


def _waiting_cells(task: Row, queue: str | None, now: datetime) -> tuple[object, ...]:
    waits = task["waitsFor"]["messages"]
    topics = ", ".join(map(topics_text, waits))
    until = min((wait["until"] for wait in waits if wait["until"]), default=None)
    return task["id"], queue, task["label"], topics, age(waits[0]["since"], now), until and relative(until, now)
