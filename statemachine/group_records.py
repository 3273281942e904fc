"""The record of a task group, how a group stands by now, and what its members decide. The rules are in `groups`."""

from __future__ import annotations

from statemachine import scopes
from statemachine.context import View
from statemachine.declare import event_types
from statemachine.group_members import Counts
from statemachine.message_records import SUCCEEDED
from statemachine.scopes import SCOPES
from statemachine.types import Record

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
SCOPE_CANCELLED = scopes.ENDED_REASON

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
    def home(self) -> str:
        """The run that it is kept with."""
        return self.scope_id if self.parent_id is None else self.parent_id


class Standing(Record, frozen=True):
    """How a group stands by now."""

    state: str
    outcome: str = ""
    reason: str = ""


def seen(view: View, group: Group) -> Standing:
    """How the group stands by now: the end of its gate decides it, whether or not the sweep came by."""
    if group.state == FINALIZED:
        return Standing(group.state, group.outcome, group.reason)
    gate = view.rows(SCOPES)[group.scope_id]
    first = scopes.first_end(view, gate)
    if first is None:
        return Standing(group.state)
    by_deadline = first.id == gate.id and scopes.ended_at_ms(view, gate) == group.deadline_ms
    return Standing(FINALIZED, FAILED, DEADLINE if by_deadline else SCOPE_CANCELLED)


def decision(group: Group, there: Counts) -> tuple[str, str] | None:
    """What the members of an undecided group decide: outcome and reason; None for nothing yet."""
    sealed = group.state == SEALED
    if group.condition == ALL_TERMINAL:
        return (SUCCEEDED, ALL_ENDED) if sealed and there.ended == there.members else None
    needed = group.threshold or 1
    if there.accepted >= needed:
        return SUCCEEDED, ACCEPTED
    return (FAILED, UNREACHABLE) if sealed and there.members - there.rejected < needed else None
