"""`runstate retry`: run failed or cancelled jobs again, each as a new generation."""

import argparse
import json
import sys
from collections import Counter

from runstate_api.cli.client.http import ApiResponseError
from runstate_api.cli.client.space_reader import segment
from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.common.history import fetch_history, starts_over
from runstate_api.cli.common.listing import SHOWN_NAMES_MAX, Row, positive_integer
from runstate_api.cli.common.task_lookup import (
    UNFINISHED,
    add_failure_options,
    describe_task,
    failure_filter,
    find_failed_task,
    find_task,
)
from runstate_api.cli.control.changes import add_confirmation_option, configure_command, confirm, report
from runstate_api.cli.core.errors import EXIT_FAILED, EXIT_USAGE, CommandError
from runstate_api.cli.core.table import sanitize
from runstate_api.cli.core.types import Commands
from runstate_statemachine.schema.plurals import pluralize


def register(commands: Commands) -> None:
    retry = commands.add_parser(
        "retry",
        help="run failed or cancelled jobs again",
        description="Run failed jobs again. Each gets a new job with the same key and input and all its attempts, "
        "and the failed job stays as a record. A job that was retried stands for its latest generation. Jobs of a "
        "run that has ended cannot be retried: naming one is an error, and --all skips them. "
        "A job that was cancelled on its own, not with its run, can be retried by its ID. --all leaves it cancelled. "
        "A retried job also reopens the work that it waits for: failed jobs and once keys, and "
        "the jobs that its named gather cancelled. --all does not count the jobs that a worker reopens first.",
    )
    retry.add_argument(
        "tasks",
        metavar="JOB",
        nargs="*",
        help="ID, label or key of a job from `runstate failed`, or ID of a cancelled job",
    )
    retry.add_argument(
        "--all", action="store_true", help="retry every failed job that matches --queue, --run and --tag"
    )
    retry.add_argument(
        "--skip-sub-agents",
        action=argparse.BooleanOptionalAction,
        help="by default, --all leaves out the jobs whose failure a lead has received. That lead may have replaced "
        "them, and its own retry reopens those that it needs. --no-skip-sub-agents retries them too, and "
        "--skip-sub-agents leaves out every job that another job has sent",
    )
    add_failure_options(retry, "retry")
    retry.add_argument(
        "--from-step",
        type=positive_integer,
        metavar="STEP",
        help="for one durable job, discard its pending messages and its history from this number on, so that those "
        "steps run again; `runstate explain JOB` lists the numbers",
    )
    add_confirmation_option(retry)
    configure_command(retry, _run)


def _run(arguments: argparse.Namespace) -> int:
    if arguments.all == bool(arguments.tasks):
        raise CommandError("pass either the jobs to retry or --all; `runstate failed` lists them", EXIT_USAGE)
    if arguments.from_step and len(arguments.tasks) != 1:
        raise CommandError("--from-step applies to one job's history; pass exactly one job", EXIT_USAGE)
    if arguments.skip_sub_agents is not None and not arguments.all:
        raise CommandError("--skip-sub-agents applies only to --all", EXIT_USAGE)
    space = SpaceWriter.from_arguments(arguments)
    filters = failure_filter(arguments, space)
    if arguments.from_step:
        return _retry_from_step(arguments, space, filters)
    return _retry_all(arguments, space, filters) if arguments.all else _retry_named(arguments, space, filters)


def _retry_all(arguments: argparse.Namespace, space: SpaceWriter, filters: Row) -> int:
    if arguments.skip_sub_agents is not None:
        filters = filters | {"skipSubAgents": arguments.skip_sub_agents}
    counts = Counter({"changed": 0, "skipped": 0})
    body = filters
    while True:
        try:
            page = space.change("POST", "/failed-tasks/retry", body)
        except CommandError as error:
            if not counts["changed"]:
                raise
            raise CommandError(f"retried {pluralize(counts['changed'], 'job')}, then failed: {error}") from None
        counts.update({name: value for name, value in page.items() if name != "nextCursor"})
        if page["nextCursor"] is None:
            break
        body = filters | {"cursor": page["nextCursor"]}
    summary = f"retried {pluralize(counts['changed'], 'job')}" if counts.total() else "no failed jobs to retry"
    if counts["skipped"]:
        summary += f"; skipped {counts['skipped']} that cannot be retried now (`runstate retry JOB` gives the cause)"
    if counts["leftOut"]:
        summary += (
            f"; left out {counts['leftOut']} that a lead may have replaced (a retried lead reopens those that it "
            "needs, and `runstate failed` lists the rest)"
        )
    return report(arguments, dict(counts), summary)


def _retry_named(arguments: argparse.Namespace, space: SpaceWriter, filters: Row) -> int:
    """Retry each task. Names are resolved first, and a task that cannot be retried does not stop the others."""
    ids = {find_failed_task(space, text, filters): text for text in arguments.tasks}
    retried = []
    for id_, text in ids.items():
        try:
            retry_of, response = _retry_latest(space, id_)
        except ApiResponseError as error:
            if error.code == "FORBIDDEN":
                raise
            print(sanitize(f"runstate: {text}: {error}"), file=sys.stderr)
            continue
        retried.append({"retryOf": retry_of, **response})
        if not arguments.json:
            outcome = "retried as" if response["created"] else "already has a later job,"
            state = f"generation {response['generation']}, {response['state'].lower()}"
            print(sanitize(f"{text} {outcome} {response['taskId']} ({state})"))
    if arguments.json:
        print(json.dumps(retried, indent=2))
    return 0 if len(retried) == len(ids) else EXIT_FAILED


def _retry_from_step(arguments: argparse.Namespace, space: SpaceWriter, filters: Row) -> int:
    step, task = arguments.from_step, find_task(space, find_failed_task(space, arguments.tasks[0], filters))
    name = describe_task(task)
    failure = f"failed to retry {name} from step {step}"
    if task["state"] not in ("FAILED", "CANCELLED"):
        remedy = "; cancel it first with `runstate cancel`" if task["state"] in UNFINISHED else "; use `runstate fork`"
        raise CommandError(f"{failure}: it is {task['state'].lower()}, not failed or cancelled{remedy}")
    history = fetch_history(space, task)
    if history is None or not any(record["number"] >= step for record in history["records"]):
        raise CommandError(f"{failure}: it has no such step. List its steps with `runstate explain {task['id']}`")
    if starts_over(history, task):
        raise CommandError(f"{failure}: its failure hook undoes all its steps. Omit --from-step")
    steps = sum(record["number"] >= step and not record.get("discarded") for record in history["records"])
    pending = sum(message["state"] == "pending" for message in history["messages"])
    confirm(
        arguments,
        f"This permanently discards {pluralize(steps, 'step')} of {name}, from step {step} on, and "
        f"{pluralize(pending, 'pending message')}. The retry pays for those model calls again, repeats those steps' "
        "side effects with new keys, and needs new messages for those waits. It replays the earlier steps as done, "
        "even if a discarded step has undone their work.",
    )
    since = min(record["at"] for record in history["records"] if record["number"] >= step)
    children = _unfinished_children(space, task, since)  # before the new generation sends its own
    response = space.change("POST", f"/tasks/{task['id']}/retry", {"fromStep": step})
    state = f"generation {response['generation']}, {response['state'].lower()}"
    summary = f"{arguments.tasks[0]} retried from step {step} as {response['taskId']} ({state})"
    result = {"retryOf": task["id"], **response}
    if response.get("cancelsGroups"):
        summary += "; the jobs of its discarded gathers are being cancelled"
    elif children:
        result["stillRunning"] = children
        more = f" and {len(children) - SHOWN_NAMES_MAX} more" if len(children) > SHOWN_NAMES_MAX else ""
        summary += (
            f"; the jobs that it sent from that step on keep running: {', '.join(children[:SHOWN_NAMES_MAX])}{more}. "
            "To stop one, use `runstate cancel JOB`"
        )
    return report(arguments, [result], summary)


def _unfinished_children(space: SpaceWriter, task: Row, since: str) -> list[str]:
    """Return the IDs of the unfinished jobs that a task has sent since a time."""
    lists = (space.rows("/tasks", "tasks", limit=None, parentId=task["id"], state=state) for state in UNFINISHED)
    return list(dict.fromkeys(child["id"] for rows in lists for child in rows if _sent_at(space, child) >= since))


def _sent_at(space: SpaceWriter, task: Row) -> str:
    """Return when the first generation of a task was created, or its own time if that has been purged."""
    first = task
    if task.get("originId", task["id"]) != task["id"]:
        try:
            first = space.get(f"/tasks/{segment(task['originId'])}")
        except ApiResponseError as error:
            if error.code != "NOT_FOUND":
                raise
    return str(first["createdAt"])


def _retry_latest(space: SpaceWriter, id_: str) -> tuple[str, Row]:
    """Retry the latest generation of a task, as a `Job` does. Return the ID that was retried, and the response."""
    while True:
        response = space.change("POST", f"/tasks/{segment(id_)}/retry", {})
        if response["created"] or response["state"] not in ("FAILED", "CANCELLED"):
            return id_, response
        id_ = response["taskId"]
