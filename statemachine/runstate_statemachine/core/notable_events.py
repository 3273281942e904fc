"""Classify the events that matter in a diagnosis: takeovers, decisions and losses.

Notable events have their own index, so the latest ones are found without scanning routine events. The API calls them
milestones.
"""

from typing import Literal, TypeAlias

NotableKind: TypeAlias = Literal["TAKEOVER", "DECISION", "LOSS"]

# An acquisition is a takeover if its payload contains one of these markers. JSON escapes quotes inside strings, so a
# user-supplied name cannot match a marker.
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
        "budget.key-limit-changed",
        "claim.revoked",
        "group.finalized",
        "once.exhausted",
        "once.forgotten",
        "permit.resized",
        "scope.cancelled",
        "scope.completed",
        "scope.expired",
        "scope.purged",
        "task.resubmitted",
        "timer.changed",
    }
)
LOSSES = frozenset(
    {
        "claim.lapsed",
        "grant.lapsed",
        "hold.expired",
        "message.dead",
        "message.discarded",
        "message.lapsed",
        "once.lapsed",
        "task.expired",
        "task.failed",
        "task.lapsed",
    }
)


_RULES: dict[str, tuple[NotableKind, tuple[bytes, ...]]] = {  # event type to kind and payload markers
    **{type_: ("TAKEOVER", marks) for type_, marks in TAKEOVERS.items()},
    **dict.fromkeys(DECISIONS, ("DECISION", ())),
    **dict.fromkeys(LOSSES, ("LOSS", ())),
}


def classify(type_: str, payload: bytes) -> NotableKind | None:
    """Return the kind of a notable event, or None for a routine one. `payload` is JSON as `Context` encodes it."""
    rule = _RULES.get(type_)
    if rule is None:
        return None
    what, marks = rule
    if not marks:
        return what
    for mark in marks:
        if payload.find(mark) >= 0:  # faster than `in`, which first tries to convert the mark to an integer
            return what
    return None
