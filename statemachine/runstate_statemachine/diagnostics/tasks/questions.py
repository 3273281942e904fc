"""API queries that read one question of a durable job, or list the open ones."""

from collections.abc import Iterator
from itertools import chain, islice

from msgspec import UNSET, Raw, UnsetType

from runstate_statemachine.core.cleanup_hooks import BYTES_PER_RECORD
from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import READ, query
from runstate_statemachine.diagnostics.awaited import EXAMINED_MAX, READS_MAX
from runstate_statemachine.diagnostics.tasks import family
from runstate_statemachine.diagnostics.tasks.queries import descendant_runs
from runstate_statemachine.primitives.groups import resumption
from runstate_statemachine.primitives.groups.sending import AnswerState, answer_state
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import (
    QUESTION_BY_ID,
    QUESTIONS_IN_HISTORY,
    QUESTIONS_IN_QUEUE,
    QUESTIONS_IN_SPACE,
    RECORDS,
    History,
    HistoryRecord,
    effective_record,
)
from runstate_statemachine.primitives.histories.state import HISTORIES, IN_RUN
from runstate_statemachine.primitives.histories.waits import WaitStates
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import CHILDREN, Message
from runstate_statemachine.primitives.tasks import task_histories
from runstate_statemachine.primitives.tasks.views import State, state_of
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, ApiError
from runstate_statemachine.schema.types import LIST_LIMIT_DEFAULT, Cursor, Id, Limit, Request, Response, time_text
from runstate_statemachine.store.pagination import PAGE_BYTES_MAX, page
from runstate_statemachine.store.tables import Ordered

MERGED_HISTORIES_MAX = 500  # of a tree of tasks or of runs; beyond that, a list examines the questions of all
ENDED_TASK_READS = 5  # because the tasks above it may decide whether it can resume


class GetQuestion(Request, frozen=True):
    question_id: Id
    scope_id: Id | None = None


class ListQuestions(Request, frozen=True):
    scope_id: Id | None = None
    mailbox_id: Id | None = None
    task_id: Id | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class QuestionView(Response, frozen=True, kw_only=True):
    """A question. To answer it, send a message to its task, with its `id` as the topic.

    `state` is `open` while it takes an answer. Otherwise it was `answered`, it has `expired`, it is `withdrawn` because
    its call was cancelled or its step has ended or was discarded, or its task has `ended`. The questions of a task that
    has failed stay open while a retry can resume it. Those of a cancelled task open again with its retry.

    `data` is the question, until the history's content is deleted. `step` is the number of its wait, and `until` its
    deadline. The other fields describe the task's newest generation.
    """

    id: str
    state: AnswerState
    data: Raw | UnsetType = UNSET
    since: str
    until: str | None
    answered_by: str | UnsetType = UNSET
    step: int
    task_id: str
    task_state: State
    label: str
    mailbox_id: str
    scope_id: str


class Questions(Response, frozen=True):
    questions: list[QuestionView]
    next_cursor: str | None


@query("questions.get", "GET /questions/{questionId}", permissions=READ, errors=(NOT_FOUND,))
def get(view: View, request: GetQuestion) -> QuestionView:
    """Get a question, even if it is no longer open. With `scopeId`, it must be in that run or a descendant."""
    key = view.rows(RECORDS).find_key(QUESTION_BY_ID, (view.space, request.question_id))
    history = None if key is None else histories.find(view, key[0])
    task = None if history is None else view.rows(MESSAGES).get(history.message_id)
    if history is None or task is None or not _is_in_run(view, task, request.scope_id):
        where = "this space" if request.scope_id is None else "this run or its child runs"
        raise ApiError(
            NOT_FOUND, f"question {request.question_id!r} not found in {where}; its job may have been deleted"
        )
    wait = histories.find_record(view, history, key[1])
    assert wait is not None, key
    return _question_view(view, task, wait, answer_state(view, task, history, wait))


@query("questions.list", "GET /questions", permissions=READ, errors=(NOT_FOUND, CONFLICT))
def list_open(view: View, request: ListQuestions) -> Questions:
    """List the open questions: those of the oldest history first, and each history's in the order of their asking.

    Filter by run (`scopeId`, with its descendants), by queue (`mailboxId`) and by task (`taskId`, with 64 levels of
    tasks below it). A task that is not in the run is NOT_FOUND. A page has fewer than `limit` questions, or none, if
    they are large or if few match.
    """
    if request.mailbox_id is not None:
        queues.find(view, request.mailbox_id)
    if request.scope_id is not None:
        runs.find(view, request.scope_id)
    listing = _Listing(view, request)
    index, groups = listing.source()
    if not groups:
        return Questions([], None)
    _, cursor = page(
        view.rows(RECORDS),
        index,
        groups[0],
        request.limit,
        request.cursor,
        listing.collect,
        may_match=listing.may_match,
        more_groups=groups[1:],
        is_full=listing.is_full,
    )
    return Questions(listing.found, cursor)


class _Listing:
    """Collects one page. It decides about a job before it reads the job's questions, which are large and on disk."""

    def __init__(self, view: View, request: ListQuestions) -> None:
        self._view = view
        self._request = request
        self._top = None if request.task_id is None else self._find_top(request.task_id)
        self._is_below: dict[str, bool] = {}  # by message ID
        self._jobs: dict[str, tuple[Message, History, WaitStates] | None] = {}  # by history ID; None if filtered out
        self._reads = 0
        self._examined = 0
        self.found: list[QuestionView] = []

    def _find_top(self, task_id: str) -> Message:
        *_, task = task_histories.generations(self._view, lifecycle.find_task(self._view, task_id))
        if not _is_in_run(self._view, task, self._request.scope_id):
            raise ApiError(NOT_FOUND, f"job {task_id!r} not found in this run or its child runs")
        return task

    def source(self) -> tuple[Ordered[HistoryRecord], list[str]]:
        """Return the index and its groups that have all matching questions, and few others."""
        rows = self._view.rows(RECORDS)
        if (ids := self._few_histories()) is not None:
            return QUESTIONS_IN_HISTORY, [id_ for id_ in ids if rows.count(QUESTIONS_IN_HISTORY, id_)]
        if self._request.mailbox_id is not None:
            return QUESTIONS_IN_QUEUE, [self._request.mailbox_id]
        return QUESTIONS_IN_SPACE, [self._view.space]

    def _few_histories(self) -> list[str] | None:
        """Return the IDs of the histories of the tree or else of the run, unless there are too many."""
        view = self._view
        if self._top is not None:
            return _histories_of_tree(view, self._top)
        if (root := self._request.scope_id) is None or (below := descendant_runs(view, root)) is None:
            return None
        ids = chain.from_iterable(view.rows(HISTORIES).ordered_keys(IN_RUN, run) for run in (root, *below))
        found = list(islice(ids, MERGED_HISTORIES_MAX + 1))
        return found if len(found) <= MERGED_HISTORIES_MAX else None

    def is_full(self) -> bool:
        return self._reads >= READS_MAX or self._examined >= EXAMINED_MAX

    def may_match(self, key: tuple[str, int]) -> bool:
        history_id = key[0]
        if history_id not in self._jobs:
            self._jobs[history_id] = self._find_job(history_id)
        return self._jobs[history_id] is not None

    def _find_job(self, history_id: str) -> tuple[Message, History, WaitStates] | None:
        view = self._view
        history = histories.find(view, history_id)
        if history is None or self._request.mailbox_id not in (None, history.mailbox_id):
            return None
        task = self._read_task(history.message_id)
        if task is None or not _is_in_run(view, task, self._request.scope_id) or not self._is_in_tree(task):
            return None
        if not resumption.takes_answers(view, task):
            return None
        return task, history, WaitStates(view, history)

    def _read_task(self, message_id: str) -> Message | None:
        rows = self._view.rows(MESSAGES)
        task = rows.get(message_id)
        self._examined += 1
        if task is not None and rows.is_settled(message_id):
            self._reads += ENDED_TASK_READS + MESSAGES.size(task) // BYTES_PER_RECORD
        return task

    def _is_in_tree(self, task: Message) -> bool:
        if self._top is None:
            return True
        visited: list[str] = []
        current: Message | None = task
        is_below = False
        while current is not None:
            if current.family_id == self._top.family_id or current.id in self._is_below:
                is_below = self._is_below.get(current.id, True)
                break
            if len(visited) == family.ANCESTORS_MAX:
                return False
            visited.append(current.id)
            parent_id = family.parent_id(self._view, current)
            current = None if parent_id is None else self._read_task(parent_id)
        self._is_below.update(dict.fromkeys(visited, is_below))
        return is_below

    def collect(self, stored: HistoryRecord) -> bool:
        job = self._jobs[stored.history_id]
        assert job is not None, stored
        task, history, states = job
        wait = effective_record(history, stored)
        reads_before = states.reads
        is_open = wait is not None and states.state_of(wait) == "open"
        self._reads += 1 + stored.size // BYTES_PER_RECORD + states.reads - reads_before
        if wait is not None and is_open:
            self.found.append(_question_view(self._view, task, wait, "open"))
        return is_open


def _histories_of_tree(view: View, top: Message) -> list[str] | None:
    """Return the IDs of the histories of a task and the tasks below it, or None if the index cannot list them."""
    history = histories.find(view, top.history_id)
    if history is not None and history.delivery_floor is not None:  # an import leaves the children out of the index
        return None
    tasks = [top]
    size = 0
    for task in tasks:
        for child in _children(view, task):
            tasks.append(child)
            size += MESSAGES.size(child)
            if len(tasks) > MERGED_HISTORIES_MAX or size >= PAGE_BYTES_MAX:
                return None
    return list(dict.fromkeys(task.history_id for task in tasks if task.history_id is not UNSET))


def _children(view: View, task: Message) -> Iterator[Message]:
    return chain.from_iterable(view.rows(MESSAGES).ordered(CHILDREN, (task.family_id, state)) for state in family.ORDER)


def _is_in_run(view: View, task: Message, scope_id: str | None) -> bool:
    return (scope_id is None or scope_id in task.path) and runs.is_visible(view, task)


def _question_view(view: View, task: Message, wait: HistoryRecord, state: AnswerState) -> QuestionView:
    return QuestionView(
        id=wait.name or "",
        state=state,
        data=Raw(wait.question) if wait.question else UNSET,
        since=time_text(wait.at_ms),
        until=None if wait.until_ms is UNSET else time_text(wait.until_ms),
        answered_by=wait.answered_by,
        step=wait.number,
        task_id=task.task_id,
        task_state=state_of(view, task),
        label=task.display_name,
        mailbox_id=task.mailbox_id,
        scope_id=task.scope_id,
    )
