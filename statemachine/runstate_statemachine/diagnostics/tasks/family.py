"""Read the family of a task: its ancestors, and its children in the order in which they need attention."""

from collections.abc import Iterator
from itertools import chain

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import query
from runstate_statemachine.diagnostics.awaited import WaitingCount, WaitReader
from runstate_statemachine.diagnostics.tasks.actions import Actions, actions_of
from runstate_statemachine.primitives.budgets import amounts, task_costs
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    CANCELLED,
    CHILDREN,
    DELAYED,
    EXPIRED,
    FAILED,
    LEASED,
    POSTPONED_CHILD,
    READY,
    SUCCEEDED,
    TASK_STATE_NAMES,
    Message,
)
from runstate_statemachine.primitives.tasks import costs
from runstate_statemachine.primitives.tasks.views import TaskLink, TaskView, task_link, task_view
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import LIST_LIMIT_DEFAULT, Cursor, Id, Limit, Request, Response
from runstate_statemachine.store.pagination import PAGE_BYTES_MAX, decode_cursor, encode_cursor

UNFINISHED = (POSTPONED_CHILD, LEASED, DELAYED, READY)
ORDER = (FAILED, EXPIRED, *UNFINISHED, CANCELLED, SUCCEEDED)
PAGE_MAX = 200  # lower than in other lists, because the same read counts the waiting children
ANCESTORS_MAX = 64  # tasks that are read on the way up, including their earlier generations


class GetFamily(Request, frozen=True):
    task_id: Id
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class Child(Response, frozen=True):
    """A child without its result, and the number of its own children.

    `cost` is that of `GET /tasks/{taskId}/cost`. It is absent for a task from before feature level 9.
    """

    task: TaskView
    children: int
    actions: Actions
    cost: str | UnsetType = UNSET


class Family(Response, frozen=True, kw_only=True):
    """The relatives of a task, each as its newest generation.

    `ancestors` ends with the parent. `moreAncestors` is true if the first has a parent that is purged or too far up.
    `counts` has the number of children in each state that occurs, with POSTPONED (paused) apart from PENDING.
    `waiting` counts those that wait for a message.
    """

    ancestors: list[TaskLink]
    more_ancestors: bool
    counts: dict[str, int]
    waiting: WaitingCount
    children: list[Child]
    next_cursor: str | None


@query("tasks.family", "GET /tasks/{taskId}/family", errors=(NOT_FOUND,))
def get(view: View, request: GetFamily) -> Family:
    """Get the ancestors of a task, and up to 200 of the tasks that its generations have sent.

    Failed and expired children come first, then paused, running and pending ones, and then the others. A child whose
    state changes between two pages can be on both or neither, unlike in `GET /tasks?parentId=`.

    A task that was imported, or whose parent an old release did not record, is not listed as a child. It has ancestors
    only if it belongs to a group that names its creator.
    """
    task = lifecycle.find_task(view, request.task_id)
    ancestors, more_ancestors = _ancestors(view, task)
    children, cursor = _children(view, task, request)
    unfinished = (view.rows(MESSAGES).ordered(CHILDREN, (task.family_id, state)) for state in UNFINISHED)
    return Family(
        ancestors=ancestors[::-1],
        more_ancestors=more_ancestors,
        counts=_counts(view, task),
        waiting=WaitReader(view).count_waiting(chain.from_iterable(unfinished)),
        children=children,
        next_cursor=cursor,
    )


def _ancestors(view: View, task: Message) -> tuple[list[TaskLink], bool]:
    """Return the ancestors from the parent upwards, and whether there are more."""
    rows = view.rows(MESSAGES)
    found: list[TaskLink] = []
    next_id = parent_id(view, task)
    for _ in range(ANCESTORS_MAX):
        ancestor = rows.get(next_id)
        if ancestor is None or not runs.is_visible(view, ancestor):
            break
        if ancestor.retried_as is not UNSET and ancestor.retried_as in rows:
            next_id = ancestor.retried_as
        else:
            found.append(task_link(ancestor))
            next_id = parent_id(view, ancestor)
    return found, next_id is not None


def parent_id(view: View, task: Message) -> str | None:
    """Return the message ID of a generation of the task's parent."""
    if task.parent_id is not UNSET:
        return task.parent_id
    group = view.rows(groups.GROUPS).find(groups.BY_GATE, task.scope_id)
    creator = None if group is None else groups.find_creator(view, group)
    return None if creator is None else creator.id


def _counts(view: View, task: Message) -> dict[str, int]:
    counts: dict[str, int] = {}
    for state in ORDER:
        if count := view.rows(MESSAGES).count(CHILDREN, (task.family_id, state)):
            name = TASK_STATE_NAMES.get(state, state)
            counts[name] = counts.get(name, 0) + count
    return counts


def _children(view: View, task: Message, request: GetFamily) -> tuple[list[Child], str | None]:
    reader = WaitReader(view)
    found: list[Child] = []
    size = 0
    position = _position(request.cursor)
    for examined, (rank, child) in enumerate(_children_after(view, task, *position)):
        if examined == min(request.limit, PAGE_MAX) or size >= PAGE_BYTES_MAX or reader.is_full():
            return found, encode_cursor(position)
        position = (rank, child.number)
        size += MESSAGES.size(child)
        if runs.is_visible(view, child):
            shown = replace(task_view(view, child), outcome=UNSET, waits_for=reader.waits_for(child))
            found.append(Child(shown, sum(_counts(view, child).values()), actions_of(view, child), _cost(view, child)))
    return found, None


def _cost(view: View, task: Message) -> str | UnsetType:
    amount = task_costs.total_of(view, task.id).amount
    return amounts.signed_text(amount, task_costs.SCALE) if costs.is_complete(view, task) else UNSET


def _position(cursor: str | None) -> tuple[int, int]:
    """Return the index in `ORDER` and the number of the last child of the previous page."""
    match decode_cursor(cursor):
        case None:
            return 0, 0
        case (int(rank), int(number)) if rank >= 0:
            return rank, number
    raise ApiError(VALIDATION_FAILED, "cursor: does not belong to this list; pass the nextCursor of its previous page")


def _children_after(view: View, task: Message, first_rank: int, number: int) -> Iterator[tuple[int, Message]]:
    for rank, state in enumerate(ORDER[first_rank:], first_rank):
        after = number if rank == first_rank else None
        for child in view.rows(MESSAGES).ordered(CHILDREN, (task.family_id, state), after):
            yield rank, child
