"""Decide what a call is charged, for every way in which it can end. ops/docs/reference/budgets.md has the table.

Quota units under `limit(cost=)` follow the same rules as money, except for a call that raises.

The refusals of budgets during a job or a `once` call are remembered, because its agent may catch them and return a
result.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from runstate._core.runtime import frame_leases
from runstate._core.runtime.checking import is_checking
from runstate._core.session.lease import Lease
from runstate._core.values import money
from runstate._core.work import call_tracking
from runstate._core.work.job_context import JOB
from runstate.config.units import Amount, check_count
from runstate.errors import BudgetExceededError, ConfigError, TaskFailedError

_reporting: ContextVar[Sequence[Bill]] = call_tracking.call_variable("runstate_reporting", ())
_enclosing: ContextVar[Sequence[Bill]] = call_tracking.call_variable("runstate_bills", ())  # at any depth

_OF_A_KEY = re.compile(r"budget [\\'\"].{1,600}?\][\\'\"]+ has [\d.]+ of ")  # the cluster's message, maybe escaped
_QUOTED_LETTERS = 4  # of a message after the budget's name: "has" and a digit, or the start of a key

logger = logging.getLogger("runstate")


class Charge(Protocol):
    """What a call has reserved from one budget or quota."""

    @property
    def name(self) -> str:
        """The name of the budget or quota."""

    async def settle(self, total: int) -> None:
        """Charge the call's cost and release the rest. Raises nothing."""


class Bill:
    """What one call owes to one budget. The `price_*` methods call `cost`, so they run in the caller's thread."""

    verb = "budget"
    reporter = "report_cost"
    can_pay_more = True  # whether `pay` can be repeated with a higher amount

    def __init__(
        self, charge: Charge, reserved: int, cost: Callable[[Any], Amount] | None, tracker: call_tracking.CallTracker
    ) -> None:
        self.name = charge.name
        self.tracker = tracker
        self.reported: list[int] = []
        self.ended = self.paused = False
        self.needs_result = cost is not None
        self._charge = charge
        self._reserved = reserved
        self._cost = cost
        self._unpaid = job.unpaid if self.can_pay_more and (job := JOB.get()) is not None else None
        if self._unpaid is not None:
            self._unpaid.add(self)
        if (job := JOB.get()) is not None:
            job.resources.add(self)

    @staticmethod
    def parse(amount: Any, what: str) -> int:
        """Validate an amount from user code. Raises ConfigError, naming it as `what`."""
        return money.parse(amount, what)

    def report(self, amount: Any) -> None:
        """Add to the reported amount of a block. Raises ConfigError."""
        exact = self.parse(amount, self.reporter)
        if self.ended:
            raise ConfigError(
                f"{self.reporter}: the block under {self.verb} {self.name!r} has ended; call it in the block"
            )
        self.reported.append(exact)

    def price_result(self, value: Any) -> tuple[int, ConfigError | None]:
        """Return the charge for a call that returned, and the error if `cost` failed."""
        reported = sum(self.reported)
        if not self.tracker.ran:
            return reported, None
        if self._cost is None:
            return reported if self.reported else self._reserved, None
        try:
            return max(self.parse(self._cost(value), "cost"), reported), None
        except ConfigError as error:
            return self.price_unknown(), error
        except Exception as error:
            wrong = ConfigError(
                f"the cost= function of {self.verb} {self.name!r} raised {type(error).__name__}: {error}"
            )
            wrong.__cause__ = error
            return self.price_unknown(), wrong

    def price_logged(self, value: Any) -> int:
        """As `price_result`, where the error cannot be raised."""
        amount, wrong = self.price_result(value)
        if wrong is not None:
            text = "%s %r: failed to compute the cost, charging the reserved amount: %s"
            logger.warning(text, self.verb, self.name, wrong)
        return amount

    def price_error(self, error: BaseException) -> int:
        """Return the charge for a call that ended with an exception."""
        if self.tracker.result:
            return self.price_logged(*self.tracker.result)
        was_cut_off = not self.paused and (self.tracker.aborted or call_tracking.aborts_work(error))
        if was_cut_off and not call_tracking.never_started(error):
            return self.price_unknown()
        return sum(self.reported)

    def price_unknown(self) -> int:
        """Return the charge for a call whose cost cannot be known."""
        return max(self._reserved if self.tracker.ran else 0, sum(self.reported))

    async def pay(self, amount: int) -> None:
        """Charge the amount and free the rest of the reservation. On the private loop; raises nothing."""
        if self._unpaid is not None:
            self._unpaid.discard(self)
        await self._charge.settle(amount)


class UnitsBill(Bill):
    """What one call owes to one quota. The reserved amount is the call's estimate."""

    verb = "limit"
    reporter = "report_units"
    can_pay_more = False  # so a call that outlives its worker keeps its hold, which expires with the estimate consumed

    @staticmethod
    def parse(amount: Any, what: str) -> int:
        return check_count(amount, what, low=0)

    def price_error(self, error: BaseException) -> int:
        """A failed call keeps its estimate unless it reported its units. Otherwise retries would have no rate limit."""
        if self.reported or self.tracker.result or call_tracking.never_started(error):
            return super().price_error(error)
        return self.price_unknown()


async def pay_unfinished(unpaid: set[Bill]) -> None:
    """Charge calls that are still running when their worker ends. A thread cannot be cancelled, and may never end."""
    await asyncio.gather(*[bill.pay(bill.price_unknown()) for bill in unpaid])


@contextmanager
def reporting_to(bills: Sequence[Bill], *, block: bool = False) -> Iterator[None]:
    """Direct reports to one decorator's bills, and to those of outer decorators of the same function.

    A `with` block adds its bills to the current ones instead, replacing any for the same budget or quota. Bills for
    money and bills for units never replace each other.
    """
    if not bills:
        yield
        return
    own = bills[0]
    outer = [
        bill
        for bill in _reporting.get()
        if bill.verb != own.verb or (bill.name != own.name if block else bill.tracker in own.tracker.outer)
    ]
    try:
        with (
            call_tracking.setting(_reporting, [*outer, *bills]),
            call_tracking.setting(_enclosing, [*_enclosing.get(), *bills]),
        ):
            yield
    finally:
        for bill in bills:
            bill.ended = True


def note_paused() -> None:
    """Note that the calls which enclose this one stop between two pieces of work, so their costs are known."""
    for bill in _enclosing.get():
        bill.paused = True


def report_cost(amount: Amount, *, budget: str | None = None) -> None:
    """Report money that the current call has spent, so that it is charged even if the call then raises.

    Call it in a function or block under `budget`, or in the handler of a queue with `budget=`. Reports add up, and the
    call is charged at least their sum when it ends. This does not block, so it also suits async code.

    Args:
        amount: The amount in major units, such as `0.004` or `"0.004"`.
        budget: The name of the budget to charge, if the function is under several. By default, all are charged.

    Raises:
        ConfigError: The amount is invalid, or no call under that budget is running in this thread or task.
    """
    _report(Bill, amount, budget, "under `budget`, or in the handler of a queue with `budget=`")


def report_units(units: int, *, limit: str | None = None) -> None:
    """Report quota units that the current call has used, so that they count even if the call then raises.

    Call it in a function or block under a `limit` that has `cost=`. Reports add up, and the call is charged at least
    their sum when it ends. This does not block, so it also suits async code.

    Args:
        units: The number of units, 0 or more.
        limit: The name of the limit to charge, if the function is under several with `cost=`. By default, all are
            charged.

    Raises:
        ConfigError: The number is invalid, or no call under that limit is running in this thread or task.
    """
    _report(UnitsBill, units, limit, 'under a `limit` that has `cost=`, such as `cost="reported"`')


def _report(kind: type[Bill], amount: Any, name: str | None, where: str) -> None:
    exact = kind.parse(amount, kind.reporter)
    bills = [bill for bill in _reporting.get() if type(bill) is kind and name in (None, bill.name) and not bill.ended]
    if not bills and not is_checking():
        under = f"a {kind.verb}" if name is None else f"{kind.verb} {name!r}"
        raise ConfigError(
            f"{kind.reporter}: no call under {under} is running in this thread or task. "
            f"Call it in a function or block {where}. "
            "To call it from another thread, pass the context with `contextvars.copy_context().run`."
        )
    for bill in bills:
        bill.reported.append(exact)


# ---------------------------------------------------------------------- refusals

Refusal = BudgetExceededError | TaskFailedError  # the latter if the budget has refused an awaited job


@dataclass
class Refusals:
    """The refusals under one lease, or in one routine of a durable job.

    Attributes:
        cap: The first for money that was spent, and not only reserved by other calls.
        by_budget: One of each budget.
    """

    cap: Refusal | None = None
    by_budget: dict[str, Refusal] = field(default_factory=dict)

    def add(self, error: Refusal, *, is_cap: bool) -> None:
        self.by_budget[error.budget or ""] = error
        if is_cap and self.cap is None:
            self.cap = error

    def quoted_in(self, data: object) -> Refusal | None:
        """Return the refusal whose message some data quotes, or None. Agents escape and shorten such messages."""
        return next((error for error in self.by_budget.copy().values() if _excerpt(error) in _letters(data)), None)

    def is_split_budget_named_in(self, data: object) -> bool:
        """Return whether data names a budget that has refused one customer or run, in whatever words."""
        refused = (error for error in self.by_budget.copy().values() if error.key is not None)
        return any(_letters(f"budget {error.budget}") in _letters(data) for error in refused)


_by_lease: WeakKeyDictionary[Lease, Refusals] = WeakKeyDictionary()
# Unlike the routine itself, this stays set in a `once` function, whose result the routine may go on to record.
ROUTINE_REFUSALS: ContextVar[Refusals | None] = call_tracking.call_variable("runstate_refusals", None)


def note_refusal(error: Refusal, *, is_cap: bool) -> None:
    """Note a refusal for the job, the routine and the `once` calls around the caller."""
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


def _excerpt(error: Refusal) -> str:
    """Return the letters by which a quotation is recognized. A deliberate fallback may well name the budget alone."""
    message = _letters(error.message)
    name = _letters(f"budget {error.budget or ''}")
    start = max(message.find(name), 0)
    return message[start : start + len(name) + _QUOTED_LETTERS]


def _letters(data: object) -> str:
    """Keep only the characters that no escaping changes."""
    return re.sub(r"\\u[0-9a-f]{4}|[^A-Za-z0-9]", "", str(data))
