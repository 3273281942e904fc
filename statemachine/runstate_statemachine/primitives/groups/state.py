"""Task groups: decide once whether a set of tasks is done. The rules; the calls are in `group_calls`.

    OPEN -> SEALED -> FINALIZED        OPEN -> FINALIZED

A group owns a gate: a run in which its own tasks are submitted. The decision is made in `_decide`, which refuses a
second, and ends the gate in that same operation, so that nothing more is handed out there. Tasks of other runs may join
and are left alone. That a group cannot succeed any more, or that all have ended, is decided only once no member can
come any more: it is sealed.

Its deadline is that of the gate, so both pass at one moment for every reader (`seen`); the end of the gate by anybody
else, or of a run above it, decides the group. Whichever of the two came first is the reason for good. Both are so at
once and written down in bounded steps.

Who waits for the decision is not woken by members: they are counted in records of their own (`group_members`).

The record of a task group, how a group stands by now, and what its members decide. The rules are in `groups`.
"""

from __future__ import annotations

from typing import Any

import msgspec

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.primitives.groups import members as group_members
from runstate_statemachine.primitives.groups.members import MEMBERS, REJECTED, Counts, Member
from runstate_statemachine.primitives.queues.records import SUCCEEDED, TASK_FINAL_STATES, Message
from runstate_statemachine.primitives.queues.state import Queue
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import ACTIVE, COMPLETED, RUNS, Run
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, ApiError
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table, Topic, Unique
from runstate_statemachine.tenancy.spaces import effective_retention_ms

OPEN = "OPEN"
SEALED = "SEALED"
FINALIZED = "FINALIZED"

FIRST_ACCEPTED = "FIRST_ACCEPTED"
N_ACCEPTED = "N_ACCEPTED"
ALL_TERMINAL = "ALL_TERMINAL"

FAILED = "FAILED"  # beside SUCCEEDED
ACCEPTED = "accepted"  # reasons of decisions
UNREACHABLE = "unreachable"
ALL_ENDED = "all_terminal"
DEADLINE = "deadline"
SCOPE_CANCELLED = runs.ENDED_REASON

CANCELS_AS = "group_finalized"  # why pending members are cancelled

event_types(
    group_created="a task group was made",
    group_joined="a task became a member of a group",
    group_accepted="the result of a member was accepted",
    group_rejected="the result of a member was rejected, or it ended without one; taskState: as what it ended",
    group_sealed="no more members can come into a group",
    group_finalized="a group was decided; outcome, reason: how and why",
)


class Group(Record, frozen=True):
    """scope_id: of the gate. parent_id: of the run above it, None for a gate that is a root. expected: members that
    seal it, None for no such number. reason, outcome: once decided. forget_at_ms: wall time; None while it is
    undecided, and of what goes with its run.
    """

    id: str
    space: str
    scope_id: str
    parent_id: str | None
    mailbox_id: str
    condition: str
    threshold: int | None
    expected: int | None
    deadline_ms: int | None
    state: str
    created_at_ms: int
    outcome: str = ""
    reason: str = ""
    forget_at_ms: int | None = None

    @property
    def owning_run_id(self) -> str:
        """The run that it is kept with."""
        return self.scope_id if self.parent_id is None else self.parent_id


class GroupStatus(Record, frozen=True):
    """How a group stands by now."""

    state: str
    outcome: str = ""
    reason: str = ""


def effective_status(view: View, group: Group) -> GroupStatus:
    """How the group stands by now: the end of its gate decides it, whether or not the sweep came by."""
    if group.state == FINALIZED:
        return GroupStatus(group.state, group.outcome, group.reason)
    gate = view.rows(RUNS)[group.scope_id]
    first = runs.first_end(view, gate)
    if first is None:
        return GroupStatus(group.state)
    by_deadline = first.id == gate.id and runs.ended_at_ms(view, gate) == group.deadline_ms
    return GroupStatus(FINALIZED, FAILED, DEADLINE if by_deadline else SCOPE_CANCELLED)


def decision(group: Group, there: Counts) -> tuple[str, str] | None:
    """What the members of an undecided group decide: outcome and reason; None for nothing yet."""
    sealed = group.state == SEALED
    if group.condition == ALL_TERMINAL:
        return (SUCCEEDED, ALL_ENDED) if sealed and there.ended == there.members else None
    needed = group.threshold or 1
    if there.accepted >= needed:
        return SUCCEEDED, ACCEPTED
    return (FAILED, UNREACHABLE) if sealed and there.members - there.rejected < needed else None


MEMBERS_MAX = 100_000  # of one group
GROUPS_MAX = 64  # undecided ones that one task is in
STEP_RECORDS = 256  # members that one step of bookkeeping removes

# ---------------------------------------------------------------------- changes


def create(
    context: Context,
    parent: Run | None,
    mailbox: Queue,
    condition: str,
    *,
    threshold: int | None,
    expected: int | None,
    deadline_ms: int | None,
) -> Group:
    """A new group, with a gate below an active run that has a place for it."""
    gate = runs.add(context, None, deadline_ms, parent=parent, cancels_as=CANCELS_AS, ends_as=COMPLETED)
    group = context.rows(GROUPS).put(
        Group(
            id=context.new_id("grp"),
            space=context.space,
            scope_id=gate.id,
            parent_id=gate.parent_id,
            mailbox_id=mailbox.id,
            condition=condition,
            threshold=threshold,
            expected=expected,
            deadline_ms=deadline_ms,
            state=OPEN,
            created_at_ms=context.wall_now_ms,
        )
    )
    facts = {"condition": condition, "threshold": threshold, "expectedMembers": expected}
    _emit(context, "group.created", group, mailboxId=mailbox.id, **facts)
    return group


def add(context: Context, group: Group, task: Message) -> Group:
    """Make a task a member of an open group in which it is not; the last one that is expected seals it.

    Raises CONFLICT for a task that is in too many groups, or a group that has too many tasks.
    """
    assert effective_status(context, group).state == OPEN, group
    assert group_members.find(context, group.id, task.task_id) is None, (group, task)
    there = group_members.counts(context, group.id).members
    if there >= MEMBERS_MAX:
        raise ApiError(CONFLICT, f"group {group.id} has its maximum of {MEMBERS_MAX} members")
    if context.rows(MEMBERS).count(group_members.AWAITING, task.task_id) >= GROUPS_MAX:
        _detach_finalized_groups(context, task.task_id)
        if context.rows(MEMBERS).count(group_members.AWAITING, task.task_id) >= GROUPS_MAX:
            raise ApiError(CONFLICT, f"task {task.task_id} is in {GROUPS_MAX} undecided groups, which is the most")
    member = context.rows(MEMBERS).put(Member(group.id, task.task_id, group.space))
    _emit(context, "group.joined", group, taskId=task.task_id, taskKey=task.key)
    if task.state in TASK_FINAL_STATES:
        group = record_task_end(context, member, task.state)
    if group.state == OPEN and there + 1 == group.expected:
        group = seal(context, group)
    return group


def _detach_finalized_groups(context: Context, task_id: str) -> None:
    """Groups that were decided need not learn of the end of a task that is still going on."""
    for member in list(group_members.awaiting(context, task_id)):
        if effective_status(context, context.rows(GROUPS)[member.group_id]).state == FINALIZED:
            context.rows(MEMBERS).put(msgspec.structs.replace(member, unheard=True))


def seal(context: Context, group: Group) -> Group:
    """Let no more members into an open group."""
    assert group.state == OPEN, group
    sealed = context.rows(GROUPS).put(msgspec.structs.replace(group, state=SEALED))
    _emit(context, "group.sealed", sealed, members=group_members.counts(context, group.id).members)
    return _evaluate(context, sealed)


def record_verdict(context: Context, group: Group, member: Member, verdict: str) -> Group:
    """Accept or reject the result of a member that succeeded, of an undecided group, for the first time."""
    assert group.state != FINALIZED, group
    assert (member.ended, member.verdict) == (SUCCEEDED, ""), member
    context.rows(MEMBERS).put(msgspec.structs.replace(member, verdict=verdict))
    if verdict == REJECTED:
        _emit(context, "group.rejected", group, taskId=member.task_id, taskState=member.ended)
    else:
        _emit(context, "group.accepted", group, taskId=member.task_id)
    return _evaluate(context, group)


def catch_up(context: Context, group: Group) -> Group:
    """The group as it is by now, also as a record: what time and its runs have decided is written down."""
    standing = effective_status(context, group)
    if standing.state == group.state:
        return group
    return _decide(context, group, standing.outcome, standing.reason)


# ---------------------------------------------------------------------- the decision


def _evaluate(context: Context, group: Group) -> Group:
    """Decide an undecided group if its members say so."""
    outcome = decision(group, group_members.counts(context, group.id))
    return group if outcome is None else _decide(context, group, *outcome)


def _decide(context: Context, group: Group, outcome: str, reason: str) -> Group:
    """Decide a group, and end its gate, if nothing else has; the only place where a group is decided."""
    assert group.state != FINALIZED, group
    assert outcome in (SUCCEEDED, FAILED), outcome
    decided = context.rows(GROUPS).put(
        msgspec.structs.replace(
            group, state=FINALIZED, outcome=outcome, reason=reason, forget_at_ms=_retained_until_ms(context, group)
        )
    )
    there = group_members.counts(context, group.id)
    told = {"members": there.members, "accepted": there.accepted, "rejected": there.rejected}
    _emit(context, "group.finalized", decided, outcome=outcome, reason=reason, **told)
    gate = context.rows(RUNS)[group.scope_id]
    if reason != SCOPE_CANCELLED and gate.state == ACTIVE:
        gate = runs.end(context, gate, COMPLETED, CANCELS_AS)
    if decided.forget_at_ms is not None:  # the results of its tasks are kept as long
        runs.retain_until(context, gate, decided.forget_at_ms)
    return decided


def _retained_until_ms(context: Context, group: Group) -> int | None:
    """Wall time until which a group that is decided now is known; None for as long as its run.

    In a run that never ends as long as the space keeps results.
    """
    parent = None if group.parent_id is None else context.rows(RUNS)[group.parent_id]
    if parent is None or any(run.deadline_ms is not None for run in runs.lineage(context, parent)):
        return None
    return context.wall_now_ms + effective_retention_ms(context)


def _emit(context: Context, type_: str, group: Group, **facts: Any) -> None:
    context.emit(type_, ("group", group.id), group.scope_id, **facts)


def record_task_end(context: Context, member: Member, state: str) -> Group:
    """Let an undecided group know how the task of a member ended, if it does not; one that is decided forgets it."""
    group = catch_up(context, context.rows(GROUPS)[member.group_id])
    if member.ended or group.state == FINALIZED:
        return group
    verdict = "" if state == SUCCEEDED else REJECTED
    context.rows(MEMBERS).put(msgspec.structs.replace(member, ended=state, verdict=verdict))
    if verdict:
        _emit(context, "group.rejected", group, taskId=member.task_id, taskState=state)
    return _evaluate(context, group)


# ---------------------------------------------------------------------- looking


def find(view: View, group_id: str) -> Group:
    """The group of that id in the request's space. Raises NOT_FOUND."""
    group = view.rows(GROUPS).get(group_id)
    if group is None or group.space != view.space:
        raise ApiError(NOT_FOUND, f"there is no task group {group_id!r} in this space, or it is known no more")
    return group


def reload(view: View, member: Member) -> tuple[Group, Member]:
    """A member and its group as they are by now as records."""
    return view.rows(GROUPS)[member.group_id], view.rows(MEMBERS)[member.group_id, member.task_id]


def topics(view: View, group_id: str) -> list[Topic]:
    """What is touched when the group is decided."""
    group = view.rows(GROUPS).get(group_id)
    lineage = [] if group is None else runs.lineage_topics(view, group.scope_id)
    return [(GROUPS.name, group_id), *lineage]


# ---------------------------------------------------------------------- tables and bookkeeping


def _on_wall_deadline(context: Context, group: Group) -> None:
    """What wall time does to a group: its deadline passes, and once decided it is forgotten, its members first."""
    if group.state != FINALIZED:
        catch_up(context, group)
        return
    _remove_one(context, group, STEP_RECORDS)
    if group.id in context.rows(GROUPS):
        context.rows(GROUPS).put(msgspec.structs.replace(group, forget_at_ms=context.wall_now_ms + 1))


BY_GATE: Unique[Group] = Unique(by=lambda g: g.scope_id)
IN_RUN: Ordered[Group] = Ordered(group=lambda g: g.owning_run_id, order=lambda g: g.id)

GROUPS = Table(
    "groups",
    Group,
    key=lambda g: g.id,
    space=lambda g: g.space,
    weight=lambda g: 512,
    indexes=(BY_GATE, IN_RUN),
    due=(
        Due(
            "groups.over",
            "wall",
            at=lambda g: g.forget_at_ms if g.state == FINALIZED else g.deadline_ms,
            run=_on_wall_deadline,
        ),
    ),
)


def _end(context: Context, scope_id: str, budget: int) -> int:
    """Write down that the end of a gate has decided its group."""
    group = context.rows(GROUPS).find(BY_GATE, scope_id)
    if group is None or group.state == FINALIZED:
        return 0
    catch_up(context, group)
    return 1


def _remove(context: Context, scope_id: str, budget: int) -> int:
    """Delete the groups that are kept with a run; of a gate the group is decided at the latest."""
    left = budget
    group = context.rows(GROUPS).find(BY_GATE, scope_id)
    if group is not None and catch_up(context, group).state != FINALIZED:  # its space is going
        _decide(context, group, FAILED, SCOPE_CANCELLED)
    while left > 0 and (group := context.rows(GROUPS).first(IN_RUN, scope_id)) is not None:
        left -= _remove_one(context, group, left)
    return budget - left


def _remove_one(context: Context, group: Group, budget: int) -> int:
    """Delete a group, its members first. Returns records deleted; below budget: it is gone."""
    removed = group_members.remove(context, group.id, budget)
    if removed == budget:
        return budget
    context.rows(GROUPS).delete(group.id)
    return removed + 1


cleanup_hooks.register_run("groups", end=_end, remove=_remove)
