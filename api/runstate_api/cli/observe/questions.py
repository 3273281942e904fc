"""`runstate questions`: list the open questions of durable jobs, or show one in full."""

import argparse
import json
from collections.abc import Iterator
from datetime import datetime

from runstate_api.cli.client.space_reader import SpaceReader, segment
from runstate_api.cli.common.listing import Row, add_list_options, add_run_option, find_queue, notify, show
from runstate_api.cli.common.run_lookup import find_run
from runstate_api.cli.common.task_lookup import UNFINISHED, find_task
from runstate_api.cli.common.task_status import QUESTION_HINT
from runstate_api.cli.core.durations import age, relative
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.table import sanitize
from runstate_api.cli.core.types import Commands
from runstate_api.core.unsafe_text import escape_json

HEADINGS = ("ID", "LABEL", "WAITED", "DEADLINE", "QUESTION")
PREVIEW_CHARACTERS = 200
STATES = {
    "open": "is open",
    "answered": "was answered",
    "expired": "has expired",
    "withdrawn": "was withdrawn, because its call was cancelled, its step has ended or a retry has discarded it",
    "ended": "takes no answer, because its job has ended",
}


def register(commands: Commands) -> None:
    questions = commands.add_parser(
        "questions",
        help="list open questions, or show one",
        description="List the open questions that durable jobs have asked with `ask`, oldest job first. The list "
        "shortens long questions. With an ID, show all of that question and its state, even if it is no longer open. "
        "`runstate answer` answers one.",
    )
    questions.add_argument("question", metavar="ID", nargs="?", help="ID of the question to show")
    questions.add_argument("--queue", metavar="QUEUE", help="show only questions of jobs in this queue (name or ID)")
    add_run_option(questions, "show only questions in this run and its descendants")
    questions.add_argument(
        "--job", metavar="JOB", help="show only questions of this job and the jobs below it (ID or label)"
    )
    add_list_options(questions, _run, "questions")


def _run(arguments: argparse.Namespace) -> int:
    if arguments.question is not None and (arguments.queue or arguments.of_run or arguments.job):
        raise CommandError("--queue, --run and --job filter the list; omit them or the ID", EXIT_USAGE)
    space = SpaceReader.from_arguments(arguments)
    if arguments.question is None:
        return _list(space, arguments)
    question = space.get(f"/questions/{segment(arguments.question)}")
    if arguments.json:
        print(json.dumps(question, indent=2))
    else:
        print("\n".join(map(sanitize, _lines(question, space.now))))
    return 0


def _list(space: SpaceReader, arguments: argparse.Namespace) -> int:
    filters = {"scopeId": find_run(space, arguments.of_run)}
    if arguments.queue is not None:
        filters["mailboxId"] = find_queue(space.get("/mailboxes")["mailboxes"], arguments.queue)
    if arguments.job is not None:
        filters["taskId"] = find_task(space, arguments.job)["id"]
    rows = list(space.rows("/questions", "questions", arguments.limit + 1, **filters))
    cells = (_cells(question, space.now) for question in rows)
    status = show(arguments, rows, HEADINGS, cells, cut=("LABEL", "QUESTION"), empty="no open questions found")
    if rows and not arguments.json:
        notify(f"a question that ends with … is shortened; {QUESTION_HINT}")
    return status


def _cells(question: Row, now: datetime) -> tuple[object, ...]:
    preview = " ".join(_text(question["data"]).split())
    if len(preview) > PREVIEW_CHARACTERS:
        preview = f"{preview[:PREVIEW_CHARACTERS]}…"
    deadline = question["until"] and relative(question["until"], now)
    return question["id"], question["label"], age(question["since"], now), deadline, preview


def _text(data: object, indent: int | None = None) -> str:
    """Return all of a question: a string as it is, and other values as JSON. An object's `text` comes first."""
    if isinstance(data, str):
        return data
    if isinstance(data, dict) and isinstance(text := data.get("text"), str):
        others = {name: value for name, value in data.items() if name != "text"}
        return text + (f"\n\n{_format_json(others, indent)}" if others else "")
    return _format_json(data, indent)


def _format_json(value: object, indent: int | None) -> str:
    return escape_json(json.dumps(value, ensure_ascii=False, indent=indent))


def _lines(question: Row, now: datetime) -> Iterator[str]:
    """Yield the lines about one question. Its content has a margin, so that it cannot pass for the command's output."""
    by = f" by {question['answeredBy']!r}" if "answeredBy" in question else ""
    yield f"The question {question['id']} {STATES[question['state']]}{by}"
    job = f"{question['label']!r} ({question['taskId']})"
    yield f"The job {job} asked it {age(question['since'], now)} ago, in step {question['step']}"
    if question["until"] and question["state"] in ("open", "expired"):
        yield f"Deadline: {relative(question['until'], now)}"
    yield ""
    if "data" in question:
        yield from (f"    | {line}".rstrip() for line in _text(question["data"], 2).expandtabs(4).splitlines())
    else:
        yield "Its content has been deleted"
    if question["state"] == "open":
        yield ""
        if question["taskState"] not in UNFINISHED:
            yield f"The job has ended ({question['taskState'].lower()}), but keeps an answer for its retry"
        yield from ("To answer it:", f"  runstate answer {question['id']} VALUE")
