"""The structured cause of a failed attempt, by which a caller recognizes a budget's refusal."""

from typing import Literal, TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.schema.types import Key, Name, Request, Response, ShortName

ErrorSource: TypeAlias = Literal["provider", "replay", "child"]
StoredCause: TypeAlias = tuple[str, str, str, bool]  # the fields of `FailureCause`, with "" for an absent one


class FailureCause(Request, frozen=True):
    """The refusal that failed an attempt.

    Attributes:
        code: The error code, such as INSUFFICIENT_BUDGET.
        budget: The name of the budget.
        key: The key, if the budget is split.
        exhausted: Whether another attempt cannot help until the limit or the run's tags change.
    """

    code: ShortName
    budget: Name | None = None
    key: Key | None = None
    exhausted: bool = False

    def stored(self) -> StoredCause:
        return self.code, self.budget or "", self.key or "", self.exhausted


class FailureCauseView(Response, frozen=True):
    """The refusal that failed an attempt, as its worker or the admission reported it."""

    code: str
    exhausted: bool
    budget: str | UnsetType = UNSET
    key: str | UnsetType = UNSET


def cause_view(cause: StoredCause | UnsetType) -> FailureCauseView | UnsetType:
    if cause is UNSET:
        return UNSET
    code, budget, key, exhausted = cause
    return FailureCauseView(code, exhausted, budget or UNSET, key or UNSET)
