"""Find the task that a command changes, and name it in the command's output."""

from runstate_api.cli.client.space_reader import SpaceReader, segment
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.observe.listing import SHOWN_NAMES_MAX, Row

TASK_HELP = "ID, label or key of a task, from `runstate tasks`; a retried task stands for its latest generation"


def find_task(space: SpaceReader, text: str) -> Row:
    """Return the latest generation of the task with this ID, or the only unfinished task with this label or key."""
    if text.startswith("tsk_"):
        task = space.get(f"/tasks/{segment(text)}")
        while "retriedAs" in task:
            task = space.get(f"/tasks/{task['retriedAs']}")
        return task
    found = {
        task["id"]: task
        for state in ("PENDING", "RUNNING")  # in this order, so that a task that starts meanwhile is found
        for task in space.rows("/tasks", "tasks", state=state)
        if text in (task["taskKey"], task["label"])
    }
    if not found:
        raise CommandError(
            f"no unfinished task has the ID, label or key {text!r}; pass an ID from `runstate tasks --state all`"
        )
    if len(found) > 1:
        ids = ", ".join(list(found)[:SHOWN_NAMES_MAX])
        raise CommandError(f"{len(found)} unfinished tasks are named {text!r}; pass one of their IDs: {ids}")
    return next(iter(found.values()))


def describe_task(task: Row) -> str:
    """Name a task by its label, ID and generation."""
    generation = f", generation {task['generation']}" if task["generation"] > 1 else ""
    return f"task {task['label']!r} ({task['id']}{generation})"
