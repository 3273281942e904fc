"""Which events people look for afterwards: who took over from whom, what was decided, what was lost.

Most events tell that work goes on as it should. These few are indexed by themselves, so that the last ones are found at
once behind any number of others.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

NotableKind: TypeAlias = Literal["TAKEOVER", "DECISION", "LOSS"]

# Beginnings that are a takeover if what is told of whoever had it before has one of these in it. In JSON, a quote
# within a text is escaped, so that no name can look like a field.
_LAPSED = b'"previousEnd":"LAPSED"'
TAKEOVERS = {
    "claim.acquired": (_LAPSED, b'"previousEnd":"REVOKED"'),
    "once.acquired": (b'"previousHolder":',),
    "task.started": (_LAPSED,),
    "message.delivered": (_LAPSED,),
}
DECISIONS = frozenset(
    {
        "allowance.paused",
        "barrier.cancelled",
        "barrier.released",
        "budget.changed",
        "claim.revoked",
        "group.finalized",
        "once.exhausted",
        "permit.resized",
        "scope.cancelled",
        "scope.completed",
        "scope.expired",
    }
)
LOSSES = frozenset(
    {
        "claim.lapsed",
        "grant.lapsed",
        "message.dead",
        "message.discarded",
        "message.lapsed",
        "once.lapsed",
        "task.expired",
        "task.failed",
        "task.lapsed",
    }
)


_RULES: dict[str, tuple[NotableKind, tuple[bytes, ...]]] = {  # what a type is, if one of these is in its payload
    **{type_: ("TAKEOVER", marks) for type_, marks in TAKEOVERS.items()},
    **dict.fromkeys(DECISIONS, ("DECISION", ())),
    **dict.fromkeys(LOSSES, ("LOSS", ())),
}


def classify(type_: str, payload: bytes) -> NotableKind | None:
    """What an event is to whoever looks back; None for most. payload: JSON, as the machine writes it."""
    told = _RULES.get(type_)
    if told is None:
        return None
    what, marks = told
    if not marks:
        return what
    for mark in marks:
        if mark in payload:
            return what
    return None
