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
"""

from __future__ import annotations

from typing import Any

import msgspec

from statemachine import dependents, group_members, new_runs, scopes
from statemachine.context import Context, View
from statemachine.errors import CONFLICT, NOT_FOUND, Refused
from statemachine.group_members import MEMBERS, REJECTED, Member
from statemachine.group_records import (
    CANCELS_AS,
    FAILED,
    FINALIZED,
    OPEN,
    SCOPE_CANCELLED,
    SEALED,
    Group,
    decision,
    seen,
)
from statemachine.mailboxes import Mailbox
from statemachine.message_records import SUCCEEDED, TASK_ENDS, Message
from statemachine.scopes import ACTIVE, COMPLETED, SCOPES, Scope
from statemachine.spaces import kept_ms
from statemachine.store import Due, Ordered, Table, Topic, Unique

MEMBERS_MAX = 100_000  # of one group
GROUPS_MAX = 64  # undecided ones that one task is in
STEP_RECORDS = 256  # members that one step of bookkeeping removes

# ---------------------------------------------------------------------- changes


def create(
    context: Context,
    parent: Scope | None,
    mailbox: Mailbox,
    condition: str,
    *,
    threshold: int | None,
    expected: int | None,
    deadline_ms: int | None,
) -> Group:
    """A new group, with a gate below an active run that has a place for it."""
    gate = new_runs.add(context, None, deadline_ms, parent=parent, cancels_as=CANCELS_AS, ends_as=COMPLETED)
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
    assert seen(context, group).state == OPEN, group
    assert group_members.find(context, group.id, task.task_id) is None, (group, task)
    there = group_members.counts(context, group.id).members
    if there >= MEMBERS_MAX:
        raise Refused(CONFLICT, f"group {group.id} has its maximum of {MEMBERS_MAX} members")
    if context.rows(MEMBERS).count(group_members.AWAITING, task.task_id) >= GROUPS_MAX:
        _part_with_decided(context, task.task_id)
        if context.rows(MEMBERS).count(group_members.AWAITING, task.task_id) >= GROUPS_MAX:
            raise Refused(CONFLICT, f"task {task.task_id} is in {GROUPS_MAX} undecided groups, which is the most")
    member = context.rows(MEMBERS).put(Member(group.id, task.task_id, group.space))
    _emit(context, "group.joined", group, taskId=task.task_id, taskKey=task.key)
    if task.state in TASK_ENDS:
        group = note_end(context, member, task.state)
    if group.state == OPEN and there + 1 == group.expected:
        group = seal(context, group)
    return group


def _part_with_decided(context: Context, task_id: str) -> None:
    """Groups that were decided need not learn of the end of a task that is still going on."""
    for member in list(group_members.awaiting(context, task_id)):
        if seen(context, context.rows(GROUPS)[member.group_id]).state == FINALIZED:
            context.rows(MEMBERS).put(msgspec.structs.replace(member, unheard=True))


def seal(context: Context, group: Group) -> Group:
    """Let no more members into an open group."""
    assert group.state == OPEN, group
    sealed = context.rows(GROUPS).put(msgspec.structs.replace(group, state=SEALED))
    _emit(context, "group.sealed", sealed, members=group_members.counts(context, group.id).members)
    return _evaluate(context, sealed)


def judge(context: Context, group: Group, member: Member, verdict: str) -> Group:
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
    standing = seen(context, group)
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
            group, state=FINALIZED, outcome=outcome, reason=reason, forget_at_ms=_kept_until(context, group)
        )
    )
    there = group_members.counts(context, group.id)
    told = {"members": there.members, "accepted": there.accepted, "rejected": there.rejected}
    _emit(context, "group.finalized", decided, outcome=outcome, reason=reason, **told)
    gate = context.rows(SCOPES)[group.scope_id]
    if reason != SCOPE_CANCELLED and gate.state == ACTIVE:
        gate = scopes.end(context, gate, COMPLETED, CANCELS_AS)
    if decided.forget_at_ms is not None:  # the results of its tasks are kept as long
        scopes.keep(context, gate, decided.forget_at_ms)
    return decided


def _kept_until(context: Context, group: Group) -> int | None:
    """Wall time until which a group that is decided now is known; None for as long as its run.

    In a run that never ends as long as the space keeps results.
    """
    parent = None if group.parent_id is None else context.rows(SCOPES)[group.parent_id]
    if parent is None or any(run.deadline_ms is not None for run in scopes.lineage(context, parent)):
        return None
    return context.wall_now_ms + kept_ms(context)


def _emit(context: Context, type_: str, group: Group, **facts: Any) -> None:
    context.emit(type_, ("group", group.id), group.scope_id, **facts)


def note_end(context: Context, member: Member, state: str) -> Group:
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
        raise Refused(NOT_FOUND, f"there is no task group {group_id!r} in this space, or it is known no more")
    return group


def again(view: View, member: Member) -> tuple[Group, Member]:
    """A member and its group as they are by now as records."""
    return view.rows(GROUPS)[member.group_id], view.rows(MEMBERS)[member.group_id, member.task_id]


def topics(view: View, group_id: str) -> list[Topic]:
    """What is touched when the group is decided."""
    group = view.rows(GROUPS).get(group_id)
    lineage = [] if group is None else scopes.lineage_topics(view, group.scope_id)
    return [(GROUPS.name, group_id), *lineage]


# ---------------------------------------------------------------------- tables and bookkeeping


def _over(context: Context, group: Group) -> None:
    """What wall time does to a group: its deadline passes, and once decided it is forgotten, its members first."""
    if group.state != FINALIZED:
        catch_up(context, group)
        return
    _remove_one(context, group, STEP_RECORDS)
    if group.id in context.rows(GROUPS):
        context.rows(GROUPS).put(msgspec.structs.replace(group, forget_at_ms=context.wall_now_ms + 1))


BY_GATE: Unique[Group] = Unique(by=lambda g: g.scope_id)
IN_SCOPE: Ordered[Group] = Ordered(group=lambda g: g.home, order=lambda g: g.id)

GROUPS = Table(
    "groups",
    Group,
    key=lambda g: g.id,
    space=lambda g: g.space,
    weight=lambda g: 512,
    indexes=(BY_GATE, IN_SCOPE),
    due=(
        Due(
            "groups.over",
            "wall",
            at=lambda g: g.forget_at_ms if g.state == FINALIZED else g.deadline_ms,
            run=_over,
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
    while left > 0 and (group := context.rows(GROUPS).first(IN_SCOPE, scope_id)) is not None:
        left -= _remove_one(context, group, left)
    return budget - left


def _remove_one(context: Context, group: Group, budget: int) -> int:
    """Delete a group, its members first. Returns records deleted; below budget: it is gone."""
    removed = group_members.remove(context, group.id, budget)
    if removed == budget:
        return budget
    context.rows(GROUPS).delete(group.id)
    return removed + 1


dependents.of_scope("groups", end=_end, remove=_remove)
