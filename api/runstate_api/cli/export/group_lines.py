"""Export the named groups of active runs, so that a caller can rejoin them without repeating any task.

A group has these lines: `group`, a `run` for its gate, the gate's tasks, a `member` for each member, and `groupEnd`
unless it is open. The members join after their tasks have been replayed, because a finalized group delivers nothing.
Finished tasks are in the order in which they ended, which decides the results of a `gather` with `need`.

A member that was retried is exported too, and the line of its latest generation names it in `retryOf`. If that
generation is `resent`, the importer creates it by reopening the member. `byGroup` marks a task to cancel as its group
would, so that it can be reopened.

A task that owns a group or a `once` key, or finds the jobs that it has sent by its ID, has an `originId` in its first
generation, because the import changes its ID. A private group follows the public one of its name, and is private again
because it has the same `ownerKey`, or `ownerOnly`.

A member that has been purged, or that joined from another run, is omitted. Its group stays open, so that the caller can
add it again. If that group is finalized, it counts as unnamed. So does a group whose parent is the run of a group, and
a private one whose name also has a group without an owner.
"""

from collections import defaultdict
from collections.abc import Iterator

import msgspec

from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.export.export_file import Line
from runstate_api.cli.export.line_fields import optional_time, space_records, without_none
from runstate_api.cli.export.message_lines import message_line, without_unneeded_lease
from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.groups import members
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.groups.cancellation import CANCELLATIONS
from runstate_statemachine.primitives.groups.state import GROUPS, Group
from runstate_statemachine.primitives.groups.undoing import UNDONE
from runstate_statemachine.primitives.once.state import ONCE, OWNED
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    CANCELLED,
    CHILDREN,
    GROUP_FINALIZED,
    POSTPONED_CHILD,
    SUCCEEDED,
    TASK_FINAL_STATES,
    TASKS_IN_RUN,
    UNSETTLED,
    Message,
    effective_status,
    job_key,
    message_id_of,
    task_id_of,
)
from runstate_statemachine.primitives.tasks import retries
from runstate_statemachine.primitives.tasks.handlers import RESERVED_REASONS
from runstate_statemachine.runs.state import RUNS, Run


def refuse_unfinished_retries(view: View) -> None:
    """Raise CommandError if a retry from a step or an undo is unfinished. An import would not continue it."""
    if any(space_records(view, UNDONE)):
        raise CommandError("failed to export the space: it was still forgetting undone results. Export a later backup")
    walks = (walk for walk in space_records(view, CANCELLATIONS) if walk.discarded is not msgspec.UNSET)
    if ids := sorted(task_id_of(walk.message_id) for walk in walks):
        raise CommandError(
            f"failed to export the space: the retry of job {ids[0]} from a step was still cancelling the jobs of its "
            "discarded gathers. Export a later backup"
        )


class NamedGroups:
    """The groups to export. `runs` are the IDs of the active runs.

    Attributes:
        by_gate: The groups, by the ID of their own run.
        retried: The IDs of the members from `finished_lines` that were retried, by the ID of their latest generation.
    """

    def __init__(self, view: View, runs: set[str]) -> None:
        self._view, self._runs, self._tasks = view, runs, view.rows(MESSAGES)
        self.by_gate: dict[str, Group] = {}
        self.retried: defaultdict[str, list[str]] = defaultdict(list)
        self._firsts: dict[object, Group] = {}  # by parent and name
        for group in sorted(filter(self._is_exported, space_records(view, GROUPS)), key=lambda one: bool(one.private)):
            first = self._firsts.setdefault((group.parent_id, group.name), group)
            if first is group or first.owner_key:
                self.by_gate[group.scope_id] = group
        self._owner_ids = {group.owner_id for group in self.by_gate.values()}

    def _is_exported(self, group: Group) -> bool:
        if group.name is msgspec.UNSET or group.parent_id not in self._runs:
            return False
        parent = self._view.rows(RUNS)[group.parent_id]
        owner = groups.Owner(group.owner_key or "", group.owner_id or "") if group.private else None
        found = groups.find_by_name(self._view, parent.id, group.name, owner)
        if parent.belongs_to_group or found is None or found.id != group.id:
            return False
        return group.scope_id in self._runs or self._is_complete(group)

    def position(self, run: Run) -> tuple[int, str, str]:
        """Return the sort key of a run: parents first, and then by age, except as a private group requires."""
        group = self.by_gate.get(run.id)
        first_id = run.id if group is None else self._firsts[group.parent_id, group.name].scope_id
        return (run.depth, first_id, run.id) if run.id < first_id else (run.depth, run.id, "")

    def _members(self, group: Group) -> list[members.Member]:
        return [
            member
            for member in self._view.rows(members.MEMBERS).ordered(members.IN_GROUP, group.id)
            if (task := self._tasks.get(message_id_of(member.task_id))) is not None and task.scope_id == group.scope_id
        ]

    def _is_complete(self, group: Group) -> bool:
        return len(self._members(group)) == members.counts(self._view, group.id).members

    def opening_lines(self, group: Group) -> Iterator[Line]:
        """Yield the lines that create a group and its gate."""
        yield without_none(
            type="group",
            id=group.id,
            parentId=group.parent_id,
            mailboxId=group.mailbox_id,
            name=group.name,
            fingerprint=group.fingerprint or None,
            ownerKey=group.owner_key or None,
            ownerId=group.owner_id or None,
            ownerOnly=self._firsts[group.parent_id, group.name].owner_key != group.owner_key or None,
            ownerStep=group.owner_step or None,
            cancelWithStep=group.cancel_with_step or None,
            condition=group.condition,
            threshold=group.threshold,
            expectedMembers=group.expected,
            deadline=optional_time(group.deadline_ms) if group.scope_id in self._runs else None,
            ttlMs=None if group.ttl_ms is msgspec.UNSET else group.ttl_ms,
        )
        yield {"type": "run", "id": group.scope_id, "groupId": group.id}

    def finished_lines(self, group: Group) -> Iterator[Line]:
        """Yield the finished tasks of a group. If it is finalized, those that its end cancels come last."""
        view, finalized = self._view, group.scope_id not in self._runs
        order = []
        for stored in self._tasks.ordered(TASKS_IN_RUN, group.scope_id):
            task = without_unneeded_lease(view, stored)
            status, by_group = effective_status(view, task), self._is_cancelled_by_group(group, task)
            unfinished = not by_group and (status.state in UNSETTLED or status.reason in RESERVED_REASONS)
            if finalized or not unfinished:
                order.append((unfinished, task.ended_at_ms or view.wall_now_ms, task.id, by_group))
        for unfinished, _, id_, by_group in sorted(order):
            task = self._tasks[id_]
            if task.retried_as is not msgspec.UNSET:
                self.retried[self._latest_id(id_)].append(id_)
            if finalized:  # the work limits of its gate are not exported
                limit_id = retries.work_limit_in(view, task, view.rows(RUNS)[group.owning_run_id])
                task = msgspec.structs.replace(task, limit_id=limit_id)
            if unfinished or by_group:
                task = msgspec.structs.replace(task, state=CANCELLED, payload=b"")
            ending = without_none(endsWithGroup=unfinished or None, byGroup=by_group or None)
            yield self.link(message_line(view, task)) | ending

    def _is_cancelled_by_group(self, group: Group, task: Message) -> bool:
        """Return whether the import must cancel a member with `byGroup`, instead of leaving that to the group's end."""
        status, decided = effective_status(self._view, task), groups.effective_status(self._view, group)
        if self._view.feature_level < 4 or status.state != CANCELLED:
            return False
        if (latest := self._tasks.get(self._latest_id(task.id))) is not None and latest.resent:
            return True  # a member that a client cancelled could not be reopened
        return status.reason == GROUP_FINALIZED and decided.reason not in (groups.ACCEPTED, groups.DEADLINE)

    def _latest_id(self, id_: str) -> str:
        while (task := self._tasks.get(id_)) is not None and task.retried_as is not msgspec.UNSET:
            id_ = task.retried_as
        return id_

    def _needs_origin(self, task: Message) -> bool:
        """Return whether a task owns a group or a `once` key, or may have to find its jobs without a history."""
        if task.task_id in self._owner_ids or self._view.rows(ONCE).count(OWNED, job_key(task)):
            return True
        if task.state == SUCCEEDED or task.history_id:
            return False
        states = (*UNSETTLED, POSTPONED_CHILD, *TASK_FINAL_STATES)
        return any(self._tasks.count(CHILDREN, (task.family_id, state)) for state in states)

    def link(self, line: Line) -> Line:
        """Add to a task's line its group or the members that it replaces, and its origin if its handler needs that."""
        if line["type"] == "task" and self._needs_origin(self._tasks[line["id"]]):
            line = {"originId": task_id_of(line["id"])} | line
        if line["type"] == "task" and line["scopeId"] in self.by_gate:
            return line | {"groupId": self.by_gate[line["scopeId"]].id}
        return line | without_none(retryOf=self.retried.get(line["id"]))

    def closing_lines(self, group: Group) -> Iterator[Line]:
        """Yield the members of a group, and its state. Accepted members come last, because they can finalize it."""
        for member in sorted(self._members(group), key=lambda one: one.verdict == members.ACCEPTED):
            task_id = message_id_of(member.task_id)
            yield without_none(type="member", groupId=group.id, taskId=task_id, verdict=member.verdict or None)
        status = groups.effective_status(self._view, group)
        if status.state != groups.OPEN and self._is_complete(group):
            cancelled = status.reason in (groups.DEADLINE, groups.SCOPE_CANCELLED)
            yield {"type": "groupEnd", "groupId": group.id, "scopeId": group.scope_id, "cancelled": cancelled}
