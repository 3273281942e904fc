"""Export the history of a durable job, as the `history` lines that follow its task.

Each line is one request of `POST /tasks/{taskId}/steps`. Only the generation that owns a history exports it.
"""

from collections.abc import Iterable, Iterator

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.export.export_file import Line
from runstate_api.cli.export.line_fields import plain, space_records, without_none
from runstate_api.cli.export.message_lines import can_resume
from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import OPEN, History
from runstate_statemachine.primitives.histories.state import HISTORIES
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.tasks.history_handlers import APPENDED_MAX
from runstate_statemachine.primitives.tasks.history_query import step_view
from runstate_statemachine.schema.types import time_text

LINE_BYTES = 256 << 10  # a line takes no further row; even with the largest one, it fits into a request
NAMED_MAX = 10  # jobs that an error lists


def with_histories(view: View, lines: Iterable[Line]) -> Iterator[Line]:
    """Yield the lines. A task that has a history is marked with `hasHistory`, so that an import remembers its ID.

    So is one with `hasFork`. A fork names it only if it is exported, because its ID could be another job's elsewhere.
    Raises CommandError after the last line if they omit a job that could still resume.
    """
    exported = set()
    forked = {history.fork_of for history in space_records(view, HISTORIES)}
    originals: dict[object, str] = {}  # the ID of each such line so far, by its task ID
    for line in lines:
        task = view.rows(MESSAGES)[line["id"]] if line["type"] == "task" else None
        if task is not None and task.task_id in forked:
            originals[task.task_id] = task.id
            line["hasFork"] = True
        history = None if task is None else histories.find(view, task.history_id)
        if task is None or history is None or history.message_id != task.id:
            yield line
            continue
        exported.add(history.id)
        yield line | {"hasHistory": True}
        head = {"type": "history", "taskId": task.id, "historyId": history.public_id}
        head |= without_none(
            format=history.format or None,
            keptUntil=_kept_until(history),
            undone=history.undone or None,
            forkOf=originals.get(history.fork_of),
            inherited=history.inherited or None,
        )
        for batch in _batches(_messages(view, history)):
            yield head | {"lastRecord": 0, "messages": batch}
        last = 0
        for batch in _batches(_records(view, history)):
            last = batch[-1]["number"]
            yield head | {"lastRecord": last, "records": batch}
        # Success can have deleted the last records, and a fork may have none yet.
        if last < history.last_record or history.input or "forkOf" in head:
            kept = without_none(input=Raw(history.input) if history.input else None)
            yield head | {"lastRecord": history.last_record} | kept
    if view.feature_level >= 5:
        _refuse_omitted(view, exported)


def _kept_until(history: History) -> str | None:
    return None if history.kept_until_ms is msgspec.UNSET else time_text(history.kept_until_ms)


def _refuse_omitted(view: View, exported: set[str]) -> None:
    """An import finds a job by its key or its named group, so it cannot recreate one that has neither."""
    omitted = (one for one in space_records(view, HISTORIES) if one.id not in exported and one.state == OPEN)
    tasks = (view.rows(MESSAGES).get(history.message_id) for history in omitted)
    if ids := sorted(task.task_id for task in tasks if task is not None and can_resume(view, task)):
        named = ", ".join(ids[:NAMED_MAX]) + (f" and {len(ids) - NAMED_MAX} more" if len(ids) > NAMED_MAX else "")
        raise CommandError(
            f"failed to export the space: these durable jobs cannot be moved, because their keys do not identify "
            f"them: {named}. Retry those that have failed, and let each finish or cancel it"
        )


def _records(view: View, history: History) -> Iterator[Line]:
    for number in range(1, history.last_record + 1):
        if (record := histories.find_record(view, history, number)) is not None:
            step = step_view(view, record, bodies=True)
            shown = plain(replace(step, state=msgspec.UNSET, question=msgspec.UNSET))
            received_bytes = record.size - record.content_bytes if record.body is not msgspec.UNSET else 0
            added: Line = {"endedBy": record.ended_by, "ending": record.ending, "receivedBytes": received_bytes}
            added["question"] = step.question  # it stays raw JSON, because parsing numbers can lose digits
            yield {"body": ""} | shown | {name: value for name, value in added.items() if value}


def _messages(view: View, history: History) -> Iterator[Line]:
    for number in range(1, history.last_message + 1):
        if (message := histories.find_message(view, history, number)) is not None:
            yield without_none(
                number=number,
                topic=message.topic,
                at=time_text(message.at_ms),
                state=message.state,
                key=message.key or None,
                data=Raw(message.data) if message.data else None,
                receivedBy=message.received_by or None,
                step=(message.step or None) if message.state == "pending" else None,  # its wait then has `answer`
                offer=message.offer or None,
            )


def _batches(rows: Iterable[Line]) -> Iterator[list[Line]]:
    batch, size = list[Line](), 0
    for row in rows:
        batch.append(row)
        size += len(msgspec.json.encode(row))
        if len(batch) == APPENDED_MAX or size >= LINE_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
