"""What a service's runs, tasks, groups and charges should be: plain lists that are scanned for every answer.

All times are multiples of 10 seconds, so that the cluster's rounding of purge times does not show.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

MINUTE_MS, HOUR_MS, DAY_MS = 60_000, 3_600_000, 86_400_000
RESULT_DAYS = 2
RUN_KEPT_MS = 7 * DAY_MS
RESULT_KEPT_MS = RESULT_DAYS * DAY_MS
TASK_KEPT_MS = RESULT_KEPT_MS + HOUR_MS  # a use is recorded at most once an hour
EXPIRED_KEPT_MS = 15 * MINUTE_MS
NEVER_MS = 2**62


@dataclass(eq=False)
class Run:
    """A run. `tags` includes the inherited ones, and `has_row` says whether spending lists it by itself."""

    id: str
    parent: Run | None
    key: str | None = None
    tags: dict[str, str] = field(default_factory=dict)
    has_row: bool = True
    of_group: bool = False
    ended_ms: int = NEVER_MS
    kept_until_ms: int = NEVER_MS
    purged: bool = False

    def lineage(self) -> Iterator[Run]:
        run: Run | None = self
        while run is not None:
            yield run
            run = run.parent

    @property
    def gone(self) -> bool:
        return any(run.purged for run in self.lineage())

    @property
    def refusal(self) -> str:
        """The error code for new work, or "" if the run accepts it."""
        ended = any(run.ended_ms != NEVER_MS for run in self.lineage())
        return "NOT_FOUND" if self.gone else "SCOPE_CANCELLED" if ended else ""

    @property
    def request(self) -> Run:
        """The run itself, or its parent if it belongs to a group."""
        return next(run for run in self.lineage() if not run.of_group)


@dataclass(eq=False)
class Task:
    """A task. `fence` is the number that its lease generation must exceed, and then that generation."""

    id: str
    run: Run
    queue: str
    key: str
    ttl_ms: int | None
    use_run: bool
    submission: str | None = None
    state: str = "PENDING"
    has_key: bool = True
    successor: Task | None = None
    token: str = ""
    fence: int = 0
    reservation: str = ""
    ended_ms: int = NEVER_MS
    kept_until_ms: int = NEVER_MS
    purged: bool = False

    @property
    def gone(self) -> bool:
        return self.purged or self.run.gone

    @property
    def ended(self) -> bool:
        return self.ended_ms != NEVER_MS

    @property
    def awaits_retry(self) -> bool:
        return self.state == "FAILED" and self.successor is None and not self.gone


@dataclass(eq=False)
class Group:
    """A group that is finalized when all of its tasks have ended."""

    id: str
    run: Run
    ttl_ms: int | None
    finalized: bool = False
    kept_until_ms: int = NEVER_MS
    purged: bool = False


@dataclass
class Charge:
    """A charge. `idle` names the tags whose value has gone idle since."""

    run: Run
    cents: int
    at_ms: int
    idle: set[str] = field(default_factory=set)


class Reference:
    def __init__(self, root_id: str, now_ms: int) -> None:
        self.now_ms = now_ms
        self.root = Run(root_id, None)
        self.runs = [self.root]
        self.tasks: list[Task] = []
        self.groups: list[Group] = []
        self.charges: list[Charge] = []

    # ------------------------------------------------------------------ lookups

    def child(self, parent: Run, key: str | None) -> Run | None:
        return next((run for run in self.runs if key and (run.parent, run.key, run.gone) == (parent, key, False)), None)

    def keeps_key_until_ms(self, parent: Run, key: str | None) -> int:
        """Return the end of the retention period of the last child with this key, or 0."""
        return max(
            (run.kept_until_ms for run in self.runs if key and (run.parent, run.key) == (parent, key)), default=0
        )

    def with_key(self, run: Run, key: str) -> list[Task]:
        return [task for task in self.tasks if task.run is run and task.key == key]

    def holder(self, run: Run, key: str) -> Task | None:
        return next((task for task in self.with_key(run, key) if task.has_key and not task.gone), None)

    def has_expired(self, task: Task, ttl_ms: int | None = None) -> bool:
        """Return whether the task's TTL has passed, or a caller's."""
        return any(ms is not None and task.ended_ms + ms <= self.now_ms for ms in (task.ttl_ms, ttl_ms))

    def handler_run(self, task: Task) -> Run:
        return task.run.request if task.use_run else self.root

    def members(self, group: Group) -> list[Task]:
        return [task for task in self.tasks if task.run is group.run]

    def in_use(self, run: Run) -> bool:
        return any(task.state == "RUNNING" and run in task.run.lineage() for task in self.tasks)

    def spending(self, tag: str | None, since_ms: int) -> Counter[tuple[str, str | None]]:
        """Return the cents of each row by its kind and subject. Without a tag, the rows are runs."""
        rows: Counter[tuple[str, str | None]] = Counter()
        for charge in self.charges:
            if charge.at_ms >= since_ms:
                rows[_run_row(charge) if tag is None else _tag_row(charge, tag)] += charge.cents
        return rows

    # ------------------------------------------------------------------ transitions

    def add(self, task: Task) -> Task:
        for old in self.with_key(task.run, task.key):
            old.has_key, task.fence = False, max(task.fence, old.fence)
        self.tasks.append(task)
        return task

    def reuse(self, task: Task, ttl_ms: int | None = None) -> None:
        """Record that a caller was given an existing task."""
        self.shorten(task, ttl_ms)
        if task.ttl_ms is None and self.now_ms + TASK_KEPT_MS >= task.kept_until_ms + HOUR_MS:
            task.kept_until_ms = self.now_ms + TASK_KEPT_MS

    def shorten(self, task: Task, ttl_ms: int | None) -> None:
        if ttl_ms is not None and (task.ttl_ms is None or ttl_ms < task.ttl_ms):
            task.ttl_ms = ttl_ms
            if task.ended and task.state != "FAILED":
                task.kept_until_ms = max(task.ended_ms + ttl_ms, self.now_ms) + EXPIRED_KEPT_MS

    def end_task(self, task: Task, state: str) -> None:
        kept_ms = TASK_KEPT_MS if task.ttl_ms is None or state == "FAILED" else task.ttl_ms + EXPIRED_KEPT_MS
        task.state, task.ended_ms, task.kept_until_ms = state, self.now_ms, self.now_ms + kept_ms
        self._finalize_groups()

    def end_run(self, run: Run) -> None:
        run.ended_ms, run.kept_until_ms = self.now_ms, self.now_ms + RUN_KEPT_MS
        self._finalize_groups()
        for task in self.tasks:
            if task.state == "PENDING" and task.run.refusal:
                self.end_task(task, "CANCELLED")

    def _finalize_groups(self) -> None:
        for group in self.groups:
            members = self.members(group)
            if group.finalized or not (group.run.refusal or all(task.ended for task in members)):
                continue
            ttl_ms = None if any(task.awaits_retry for task in members) else group.ttl_ms
            group.finalized = True
            group.kept_until_ms = self.now_ms + (RESULT_KEPT_MS if ttl_ms is None else ttl_ms + EXPIRED_KEPT_MS)
            if not group.run.refusal:  # otherwise it stays as long as the ancestor that has ended
                group.run.ended_ms = self.now_ms
                group.run.kept_until_ms = self.now_ms + RUN_KEPT_MS if ttl_ms is None else group.kept_until_ms

    def purge_results(self, top: Run, age_ms: int) -> None:
        by_ms = self.now_ms - age_ms
        for run in self.runs:
            if top in run.lineage() and not run.of_group and run.ended_ms <= by_ms and not self.in_use(run):
                run.purged = True
        for group in self.groups:
            if top in group.run.lineage() and group.run.ended_ms <= by_ms and not group.purged:
                group.purged = True
                group.run.purged |= not any(task.awaits_retry for task in self.members(group))
        for task in self.tasks:
            ended_ms = task.run.ended_ms if task.run.of_group else task.ended_ms
            task.purged |= top in task.run.lineage() and ended_ms <= by_ms and not task.awaits_retry

    def advance(self, ms: int) -> None:
        self.now_ms += ms
        records: list[Run | Task | Group] = [*self.runs, *self.tasks, *self.groups]
        for record in records:
            record.purged |= record.kept_until_ms <= self.now_ms
        midnight_ms = self.now_ms - self.now_ms % DAY_MS
        for charge in self.charges:
            for tag, value in charge.run.tags.items():
                last_ms = max(one.at_ms for one in self.charges if one.run.tags.get(tag) == value)
                if last_ms + RESULT_KEPT_MS <= midnight_ms:
                    charge.idle.add(tag)


def _run_row(charge: Charge) -> tuple[str, str | None]:
    return "RUN", next(run.id for run in charge.run.lineage() if run.has_row and not run.gone)


def _tag_row(charge: Charge, tag: str) -> tuple[str, str | None]:
    if (value := charge.run.tags.get(tag)) is None:
        return "NO_TAG", None
    return ("IDLE_TAGS", None) if tag in charge.idle else ("TAG", value)
