"""The state of one attempt at a durable job, and of its running routines."""

from __future__ import annotations

import asyncio
import math
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Literal
from weakref import WeakSet

from runstate._core.runtime import clock
from runstate._core.runtime.signals import Flag, Signal, call_in
from runstate._core.waits.deadlocks import Wait
from runstate._core.work.call_tracking import call_variable, setting
from runstate._core.work.charges import ROUTINE_REFUSALS, Refusals
from runstate._core.work.deliveries import HOLD_SECONDS_MAX
from runstate._core.work.job_context import POOL_JOB, JobContext
from runstate._core.work.verdicts import mark_final
from runstate.durable.history.divergence import MadeRequest, Unmatched
from runstate.durable.history.facts import Embeddings, Facts
from runstate.durable.history.rules import HANDLER, Record, Replay
from runstate.durable.history.store import Store
from runstate.durable.state.attempt_end import AttemptEnd, Pause, Phase
from runstate.durable.state.changed_arguments import ChangeLog
from runstate.durable.state.pacing import GiveUps, Line
from runstate.durable.state.recorded_results import RecordedResults
from runstate.durable.warnings import DateWatch, ToolWatch, explain_tools
from runstate.errors import ConfigError, NonRetryableError
from runstate.streams.choices import Choice

CheckMode = Literal["history", "result"]
# How far the function of a routine has come. DESIGN.md has the diagram.
State = Literal[
    "running",
    "left",  # an interrupt has reached its code, which may then close what its calls use
    "returned",
    "raised",  # an error of its own
    "failed",  # it is a step that has raised, and no further try follows
]
RAISED: tuple[State, ...] = ("raised", "failed")
ENDED: tuple[State, ...] = ("returned", *RAISED)  # by itself

_routine: ContextVar[Routine | None] = call_variable("runstate_routine", None)
OTHER_JOBS = "other jobs"  # the name of a wait for jobs in `Pause.name`
RUNNING: set[Execution] = set()  # the attempts of this process


class _CurrentRoutine:
    def get(self) -> Routine | None:
        """Return the routine that records the caller's calls, or None."""
        routine = _routine.get()
        if routine is None or not routine.execution.is_outlived:
            return routine
        with routine.execution.store.lock:  # an unfinished step must first get its records, or it would repeat them
            return None if routine.replay.awaited is None else routine


ROUTINE = _CurrentRoutine()


def outside_history(wanted: bool = True) -> AbstractContextManager[None]:
    """Return a block whose calls are not recorded."""
    return setting(_routine, None) if wanted and ROUTINE.get() is not None else nullcontext()


def keeping_busy(name: str, *, is_paid: bool = False) -> AbstractContextManager[None]:
    """Return a block for an unrecorded call of the SDK, which a pause lets finish. Without a name, it does nothing.

    A postponement also waits for one that `is_paid`, because the next attempt would repeat its work.
    """
    routine = ROUTINE.get()
    return routine.busy_with(name, is_paid=is_paid) if name and routine is not None else nullcontext()


def failing_job(message: str, routine: Routine | None = None) -> Exception:
    """Return a ConfigError that fails the caller's job without a retry.

    A durable job fails even if its framework hides the error, or passes it only to the model. Pass `routine` outside
    the caller's context.
    """
    if (routine := routine or ROUTINE.get()) is not None:
        routine.execution.end.stop(NonRetryableError(message))
    return mark_final(ConfigError(message))


def current_runner() -> object:
    """Return the running task, or else the thread."""
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:  # there is no event loop
        return threading.current_thread()


@dataclass(frozen=True)
class ExecutionSettings:
    """The settings of a durable queue.

    Attributes:
        stall_seconds: How long a replay may be stuck, and how long other branches may continue after a wait.
        version: The version of the worker's code.
        keep_ms: How long the content is kept after a job has succeeded, or None.
        non_retryable: The queue's further final errors.
        repeatable_tools: The patterns of the tools that need not be steps.
        pause_seconds: After how long a job that only waits for other jobs pauses, or None.
        stream: What its jobs stream, or None.
        thread_pools: Whether a job records the calls of the work that it submits to a thread pool, or None by default.
        is_hook: Whether the queue is the failure hook of another.
        has_undo: Whether the queue has a failure hook that undoes its steps.
    """

    stall_seconds: float
    version: int
    keep_ms: int | None
    non_retryable: tuple[type[Exception], ...]
    repeatable_tools: tuple[str, ...]
    pause_seconds: float | None = None
    stream: Choice | None = None
    thread_pools: bool | None = None
    is_hook: bool = False
    has_undo: bool = False


@dataclass(eq=False)
class JobWait:
    """One call of `result` or `gather`. `job_waits` has its life cycle.

    Attributes:
        name: Identifies the note of its deadline.
        is_local: Whether its jobs are in the space of the waiting job. Otherwise they cannot wake that.
        can_yield: Whether it is a step that runs none of the program's code, so that starting it again costs nothing.
        expires_at: Its deadline by `clock.monotonic`.
        until: The same in the cluster's time, in seconds.
        is_resumed: Whether an earlier delivery has noted that deadline.
        is_overdue: Whether it is a gather with callbacks, whose deadline had already passed when it resumed.
        targets: What it last saw unfinished, as the `waits` of a postponement.
        blocked: While it is in a long poll, the wait that deadlock detection watches.
        evaluations: The number of its results that the program's code is evaluating.
        released: Ends its long poll with an interrupt.
    """

    routine: Routine
    name: str
    is_local: bool
    can_yield: bool
    expires_at: float
    until: float = math.inf
    is_resumed: bool = False
    is_overdue: bool = False
    targets: Sequence[Mapping[str, Any]] = ()
    blocked: Wait | None = None
    evaluations: int = 0
    released: Flag = field(default_factory=Flag)


@dataclass(frozen=True, eq=False)
class Busy:
    """A call in progress. Only one without a record has a name."""

    name: str
    is_paid: bool


class Execution:
    """The durable part of an `Attempt`, which all its routines share. The store's lock guards their state too.

    Attributes:
        task_id: The ID of the job's current generation. The handler sees `store.job_id`.
        stopping: Set when the worker shuts down.
        check: None, unless this is a replay check. Then it is what the handler must reach: the last record of its
            "history", or its "result".
        backoff_seconds: The queue's delay after a failure of this attempt.
        end: Decides how it ends.
        idle_restarts: The number of consecutive restarts before this attempt that added nothing to the history.
        unanswered: Whether the last model call was cancelled before its response.
        has_model_failed: Whether the model call that ended last has failed.
        has_left_calls: Whether its handler has returned while calls were running, as after a race.
        has_guessed: Whether a request has been matched by its conversation.
        has_read_version: Whether the handler has called `job_version`.
        has_dropped_thinking: Whether a request has been sent again without its stale thinking.
        requests: The model requests of an offline replay. Otherwise None.
        dates: Looks for today's date in its model requests.
        tools: Follows the tool calls of its handler.
        secrets: The credentials of its model requests. A client may quote them in an error that a step records.
        replays: The passes through the routines that have begun, by their numbers.
        progress_at: When a record was last returned, or will be, by `now`.
        routines: Those whose functions are running.
        job_waits: The waits for other jobs that are open or were cut off, as an ordered set.
        step_tasks: The tasks of its async steps.
    """

    def __init__(
        self,
        job: JobContext,
        store: Store,
        settings: ExecutionSettings,
        stopping: Signal,
        check: CheckMode | None = None,
        backoff_seconds: float = 0,
    ) -> None:
        self.job = job
        self.task_id: str = job.delivery.message["taskId"]
        self.store = store
        self.settings = settings
        self.stall_seconds = settings.stall_seconds
        self.stopping = stopping
        self.check = check
        self.backoff_seconds = backoff_seconds
        self.end = AttemptEnd(may_restart=settings.pause_seconds is not None, is_lost=lambda: job.has_ended)
        self.idle_restarts = 0
        self.unanswered = False
        self.has_model_failed = False
        self.has_left_calls = False
        self.has_guessed = False
        self.has_read_version = False
        self.has_dropped_thinking = False
        self.requests: list[MadeRequest] | None = None
        self.dates = DateWatch(store)
        self.tools = ToolWatch(settings.repeatable_tools)
        self.secrets = frozenset[str]()
        self.replays: dict[int, Replay] = {}
        self._now = -math.inf
        self.progress_at = self.now()
        self.routines: set[Routine] = set()
        self.job_waits: dict[JobWait, None] = {}
        self.step_tasks: WeakSet[asyncio.Task[Any]] = WeakSet()

    def now(self) -> float:
        """Return the time by which the attempt can be stuck. It stands still while the cluster is unreachable."""
        self._now = max(self._now, clock.monotonic() - self.job.delivery.space.unreachable_seconds())
        return self._now

    def note_progress(self, within_seconds: float = 0) -> None:
        """Note that the replay has advanced, or will once a timer of the program has fired."""
        self.progress_at = max(self.progress_at, self.now() + within_seconds)

    @property
    def is_overdue(self) -> bool:
        """Whether the time for the branches beside a wait is up."""
        return self.now() >= self.end.closes_at

    @property
    def is_outlived(self) -> bool:
        """Whether the caller is work in a thread pool whose job has succeeded. It continues without the history."""
        return self.end.has_succeeded and self.check is None and POOL_JOB.get() is self.job

    def is_replaying(self) -> bool:
        """Return whether an unfinished step has records that it has yet to get."""
        with self.store.lock:
            replays = map(self.replays.get, self.store.history.open_steps())
            return any(replay is None or replay.awaited is not None for replay in replays)

    def refuse_tools(self, steps: Iterable[Routine] = ()) -> NonRetryableError | None:
        """Return an error if a replay of the handler or of these unfinished steps would run a tool again."""
        with self.store.lock:
            names = self.tools.repeated() or next(filter(None, (each.tools.repeated() for each in steps)), None)
        return None if names is None or self.store.origin.may_repeat_tools else NonRetryableError(explain_tools(names))

    def conclude(self) -> BaseException | None:
        """Decide how the attempt ends. Return its error, or None if the handler's own result or error stands."""
        waiting = (each for pause in self.end.pauses for each in pause.routines if isinstance(each, Routine))
        if self.end.is_pausing and self.check is None and (refusal := self.refuse_tools(waiting)) is not None:
            self.end.stop(refusal)
        decision = self.end.decide(
            clock.monotonic(),
            is_overdue=self.is_overdue,
            has_appended=self.store.has_appended,
            has_written=self.store.has_written,
        )
        self.end.settle(decision)
        if self.end.has_succeeded:  # the gate still admits a call that a thread pool had just begun
            self.store.drop_writes()
        return decision.error


class Routine:
    """The handler or one step call, while it runs.

    Attributes:
        name: The name of a step, or "" for the handler.
        key: The same for its idempotency key.
        abandoned: Set if the caller of its step has given up, so that no replay reaches its waits.
        state: How far its function has come.
        cut_calls: Its own calls that were interrupted.
        task: The task that runs it, or None if it is synchronous.
        runner: That task or its thread. None after a cancelled call, whose missing record would look like a divergence.
        unmatched: Its calls that had no record although records were left.
        stall_causes: What it did instead of a record, as of when that was overtaken.
        errors: The errors that its steps have raised in it, with their outcomes.
        error_at: When one of its calls has failed, by `clock.monotonic`, until that error has had time to end it.
        unwritten_errors: The flags of the errors whose records are being written. Their time has not begun.
        tools: Follows the tool calls of its responses.
        changes: What its steps have changed in their arguments.
        check_rerun: If its step was interrupted before, returns an error if it has now made a change twice.
        embeddings: Those that it has requested, if it is a step.
        model_calls: The number of its own model calls so far.
        stream_parts: The number of its `part` blocks so far, by name.
        busy: Its own calls that have neither ended nor been interrupted.
        active_at: When one of them last did either.
        refusals: Those of budgets, for its own unrecorded calls.
        callers: The tasks and threads that have made its steps, waits and model calls.
        is_inspected: Whether its tasks have been searched for work that a pause cuts off.
        running: The calls in it at any depth that have passed the gate, by the flag of their end, with their tasks.
        responses: The flags of its own responses that are still being read, each with what says whether its caller has
            stopped reading it.
        waiting: The flags that wake its calls: by the record that each waits to return, or None for live ones.
    """

    def __init__(
        self,
        execution: Execution,
        parent: Routine | None = None,
        number: int = HANDLER,
        name: str = "",
        key: str = "",
        abandoned: Flag | None = None,
    ) -> None:
        store = execution.store
        self.execution = execution
        self.number = number
        self.name = name
        self.key = key
        self.abandoned = Flag() if abandoned is None else abandoned
        # A callback that referred to the routine would form a cycle, and keep the history until a garbage collection.
        self._branched = Flag()
        with store.lock:
            self.give_ups = GiveUps(store, number)
            self.facts = Facts(store, number)
            self.replay = Replay(store.history, number)
            enclosing = None if parent is None else parent.results
            self.results: RecordedResults = RecordedResults(
                store, number, self.replay, enclosing, self._branched.is_set
            )
            execution.replays[number] = self.replay
        self.line = Line()
        self.state: State = "running"
        self.cut_calls: set[object] = set()
        self.task: asyncio.Task[Any] | None = None
        self.runner: object = None
        self.unmatched: list[Unmatched] = []
        self.stall_causes: dict[Record, str] = {}
        self.errors: list[tuple[BaseException, Record]] = []
        self.error_at: float | None = None
        self.unwritten_errors: set[Flag] = set()
        self.tools = execution.tools if parent is None else ToolWatch(execution.settings.repeatable_tools)
        self.changes = ChangeLog(store.id)
        self.check_rerun: Callable[[], Exception | None] | None = None
        self.embeddings = Embeddings(store, number)
        self.model_calls = 0
        self.stream_parts = Counter[str]()
        self.refusals = Refusals()
        self.callers: WeakSet[Any] = WeakSet()
        self.is_inspected = False
        self.busy: set[Busy] = set()
        self.active_at = 0.0
        self.running: dict[Flag, asyncio.Task[Any] | None] = {}
        self.responses: dict[Flag, Callable[[], bool]] = {}
        self.waiting: dict[Record | None, Flag] = {}
        self._parent = parent
        self._warnings: dict[str, Callable[[], None]] = {}

    def lineage(self) -> Iterator[Routine]:
        """Yield this routine and those that enclose it."""
        yield self
        if self._parent is not None:
            yield from self._parent.lineage()

    @property
    def numbers(self) -> list[int]:
        """The numbers of this routine and of those that enclose it."""
        return [each.number for each in self.lineage()]

    @property
    def phase(self) -> Phase:
        """The phase for the calls in it: that of the attempt, or a later one."""
        end = self.execution.end
        if any(each.state == "left" for each in self.lineage()) or not (end.interrupt is None or end.is_postponed):
            return Phase.UNWINDING
        if self.state in RAISED or self.execution.job.has_ended:
            return max(end.phase, Phase.CLOSED)
        return end.phase

    @property
    def has_branches(self) -> bool:
        """Whether a task or thread other than its runner has made a call in it."""
        return self._branched.is_set()

    @property
    def is_cut_short(self) -> bool:
        """Whether a call in it was interrupted, so that its result may be incomplete."""
        return bool(self.cut_calls or self.pauses)

    @property
    def is_orphaned(self) -> bool:
        """Whether a step around it has ended or lost its caller, so that no code could read an answer."""
        steps = (each for each in self.lineage() if each.number != HANDLER)
        return any(step.state in ENDED or step.abandoned.is_set() for step in steps)

    @property
    def pauses(self) -> list[Pause]:
        """The waits in it, at any depth, that cannot end in this attempt."""
        return [pause for pause in self.execution.end.pauses if self in pause.routines]

    @property
    def topics(self) -> dict[int, Sequence[str]]:
        """The topics of those that wait for a message, by the numbers of their starts."""
        return {pause.start.number: pause.topics for pause in self.pauses if pause.start is not None}

    def pause(self, name: str, resumes_at: float, start: Record | None = None, topics: Sequence[str] = ()) -> None:
        """Report a wait that cannot end in this attempt. Other branches continue for a while."""
        execution = self.execution
        # Closing a check would hide a stuck branch as a pause.
        closes_at = execution.now() + execution.stall_seconds if execution.check is None else math.inf
        execution.end.note_pause(Pause(resumes_at, closes_at, name, list(self.lineage()), start, topics))

    def note_returned(self, *records: Record) -> None:
        """Pass the turn in the replay to the next record."""
        replay = self.replay
        with self.execution.store.lock:
            for record in records:
                self.execution.note_progress()
                passed = replay.note_returned(record)
                for each in (record, *passed, replay.awaited):
                    if (turn := self.waiting.pop(each, None)) is not None:
                        turn.set()

    def wake_all(self) -> None:
        """Wake all calls that wait for their turns. Hold the store's lock."""
        for each in list(self.waiting):
            self.waiting.pop(each).set()

    def note_error(self) -> None:
        """Note that a call has failed, so that other branches start nothing for a moment."""
        self.error_at = clock.monotonic()

    def note_unwritten_error(self, written: Flag) -> None:
        """Like `note_error`, but the moment lasts beyond the write. A replay gets the error without that delay."""

        def note_written() -> None:
            self.note_error()
            self.unwritten_errors.discard(written)

        self.unwritten_errors.add(written)
        self.note_error()
        written.add_callback(note_written)

    def skip(self, record: Record) -> None:
        """Let the turn of a record pass without its caller. Other calls may still wait for it."""
        with self.execution.store.lock:
            if self.replay.awaited is record:
                self.note_returned(record)
            else:
                self.replay.unclaimed.add(record)

    def skip_notes(self) -> None:
        """Stop waiting for the calls that would get the recorded results of other jobs."""
        with self.execution.store.lock:
            self.note_returned(*self.replay.due_notes())

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Surround its function. If that ends by itself, nobody awaits the waits for jobs that it leaves open."""
        execution = self.execution
        execution.routines.add(self)
        try:
            with setting(_routine, self), setting(ROUTINE_REFUSALS, self.refusals):
                yield
        finally:
            execution.routines.discard(self)
            if self.phase < Phase.CLOSED and not self.is_cut_short:
                self.forget_job_waits()
                if execution.store.stream is not None:
                    with execution.store.lock:
                        execution.store.stream.end_routine(self.number, self.stream_parts)

    def forget_job_waits(self) -> None:
        for wait in [each for each in list(self.execution.job_waits) if each.routine is self]:
            self.execution.job_waits.pop(wait, None)
            self.execution.end.note_job_ended()

    @contextmanager
    def busy_with(self, name: str = "", *, is_paid: bool = False) -> Iterator[None]:
        """Count the caller's branch as busy during a call."""
        call = Busy(name, is_paid)
        self.busy.add(call)
        if current_runner() is not self.runner:
            self._branched.set()
        try:
            yield
        finally:
            self.active_at = clock.monotonic()
            self.busy.remove(call)

    def warn_if_replayed(self, topic: str, warn: Callable[[], None]) -> None:
        """Warn of code that a replay cannot repeat. In a step, that matters only if a nested step or wait follows."""
        if self.number == HANDLER:
            warn()
        else:
            self.warn_before_start(topic, warn)

    def warn_before_start(self, topic: str, warn: Callable[[], None]) -> None:
        """Warn if a step or a wait follows in the routine."""
        self._warnings[topic] = warn

    def prepare_start(self) -> None:
        """Call this before a step or a wait runs in the routine. A replay must repeat all that has come before."""
        self.embeddings.write()
        for warn in self._warnings.copy().values():
            warn()

    def note_work(self, name: str) -> None:
        """Note the call of a step or a `once` function, which may be a tool."""
        with self.execution.store.lock:
            self.tools.note_work(name)

    def track(self, task: asyncio.Task[Any] | None = None, *, is_unread: Callable[[], bool] | None = None) -> Flag:
        """Count work as running until the returned flag is set.

        Pass the `task` that does it, unless a thread does, and `is_unread` if it reads a response.
        """
        ended = Flag()

        def forget() -> None:
            self.responses.pop(ended, None)
            for routine in self.lineage():
                del routine.running[ended]

        for routine in self.lineage():
            routine.running[ended] = task
        if is_unread is not None:
            self.responses[ended] = is_unread
        ended.add_callback(forget)
        return ended

    def track_task(self, task: asyncio.Task[Any], *, is_unread: Callable[[], bool] | None = None) -> Flag:
        """Count a task as running until it ends. This also retrieves its exception, in case its caller is gone."""
        ended = self.track(task, is_unread=is_unread)
        task.add_done_callback(lambda done: ended.set(None if done.cancelled() else done.exception()))
        return ended

    def cancel_running(self) -> None:
        """Cancel the tasks of the running calls, except for the steps that a hook may have to undo.

        A request that such a step has sent would still take effect, but the hook would no longer wait for it.
        """
        execution = self.execution
        may_be_undone = execution.settings.has_undo and execution.job.has_ended
        for task in list(self.running.values()):
            if task is None:
                continue
            if may_be_undone and task in execution.step_tasks:
                call_in(task.get_loop(), _cancel_after_hold, task)
            else:
                call_in(task.get_loop(), task.cancel)


def _cancel_after_hold(task: asyncio.Task[Any]) -> None:
    timer = task.get_loop().call_later(HOLD_SECONDS_MAX, task.cancel)
    task.add_done_callback(lambda _: timer.cancel())
