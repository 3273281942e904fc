"""Remember the refusals of budgets during a job or a `once` call, whose agent may catch them and return a result."""

from __future__ import annotations

import copy
import re
from contextvars import ContextVar
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from runstate._core.runtime.frames import frame_leases
from runstate._core.session.lease import Lease
from runstate._core.work.call_tracking import call_variable
from runstate.errors import BudgetExceededError

_OF_A_KEY = re.compile(r"budget [\\'\"].{1,600}?\][\\'\"]+ has [\d.]+ of ")  # the cluster's message, maybe escaped
_QUOTED_LETTERS = 4  # of a message after the budget's name: "has" and a digit, or the start of a key


@dataclass
class Refusals:
    """The refusals under one lease, or in one routine of a durable job.

    Attributes:
        cap: The first for money that was spent, and not only reserved by other calls.
        by_budget: One of each budget.
    """

    cap: BudgetExceededError | None = None
    by_budget: dict[str, BudgetExceededError] = field(default_factory=dict)

    def add(self, error: BudgetExceededError, *, is_cap: bool) -> None:
        self.by_budget[error.budget or ""] = error
        if is_cap and self.cap is None:
            self.cap = error

    def quoted_in(self, data: object) -> BudgetExceededError | None:
        """Return the refusal whose message some data quotes, or None. Agents escape and shorten such messages."""
        return next((error for error in self.by_budget.copy().values() if _excerpt(error) in _letters(data)), None)

    def is_split_budget_named_in(self, data: object) -> bool:
        """Return whether data names a budget that has refused one customer or run, in whatever words."""
        refused = (error for error in self.by_budget.copy().values() if error.key is not None)
        return any(_letters(f"budget {error.budget}") in _letters(data) for error in refused)


_by_lease: WeakKeyDictionary[Lease, Refusals] = WeakKeyDictionary()
# Unlike the routine itself, this stays set in a `once` function, whose result the routine may go on to record.
ROUTINE_REFUSALS: ContextVar[Refusals | None] = call_variable("runstate_refusals", None)


def note_refusal(error: BudgetExceededError, *, is_cap: bool) -> None:
    """Note a refusal for the job, the routine and the `once` calls around the caller. Runs on the private loop."""
    kept = copy.copy(error)  # without the traceback, which would keep the agent's objects alive
    for lease in frame_leases.inherited_leases():
        _by_lease.setdefault(lease, Refusals()).add(kept, is_cap=is_cap)
    if (refusals := ROUTINE_REFUSALS.get()) is not None:
        refusals.add(kept, is_cap=is_cap)


def refusals_under(lease: Lease) -> Refusals:
    return _by_lease.get(lease) or Refusals()


def quotes_refused_key(data: object) -> bool:
    """Return whether data quotes the refusal of any customer or run, which a sub-agent may have met elsewhere."""
    return _OF_A_KEY.search(str(data)) is not None


def _excerpt(error: BudgetExceededError) -> str:
    """Return the letters by which a quotation is recognized. A deliberate fallback may well name the budget alone."""
    message = _letters(error.message)
    name = _letters(f"budget {error.budget or ''}")
    start = max(message.find(name), 0)
    return message[start : start + len(name) + _QUOTED_LETTERS]


def _letters(data: object) -> str:
    """Keep only the characters that no escaping changes."""
    return re.sub(r"\\u[0-9a-f]{4}|[^A-Za-z0-9]", "", str(data))
