"""`budget`: money is held before a function is called, and what the call cost is charged after it.

All clients share the budget: a call that it cannot cover is not made. `bills` decides the charge.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import Any, overload

from runstate._operations.budgets import SETTLE_SECONDS, Charge, reserve
from runstate._operations.charges import Bill
from runstate._operations.lookup import get_by_name
from runstate._runtime import money
from runstate.errors import ConfigError
from runstate.handles.budgets import budget_settings
from runstate.keys import check_name
from runstate.units import Amount
from runstate.verbs.runs import Run, Verbs
from runstate.verbs.wrapper import CallHooks, F, check_function, wrap_function


def declared_budget_settings(limit: Amount | None, currency: str | None, scale: int | None) -> dict[str, Any]:
    """The settings of a budget that a verb declares, by their names on the wire; none without a limit.

    Raises ConfigError.
    """
    if limit is None:
        if currency is not None or scale is not None:
            raise ConfigError("currency, scale: belong to a budget that is declared with limit=")
        return {}
    settings = budget_settings("USD" if currency is None else currency, 2 if scale is None else scale, limit)
    if settings["limitMinor"] == "0":
        raise ConfigError(f"limit: must be more than 0 at {settings['scale']} decimal places; raise limit= or scale=")
    return settings


class _BudgetHooks(CallHooks):
    def __init__(
        self, run: Run, name: str, settings: Mapping[str, Any], amount: int, cost: Callable[[Any], Amount] | None
    ) -> None:
        self._run = run
        self._name = name
        self._settings = settings
        self._amount = amount
        self._cost = cost

    async def begin(self) -> None:
        self.context = await self._run.context()
        space = self._run.space.pin()
        run = await self._run.join()
        budget = await get_by_name(space, "budgets", self._name, self._settings)
        if not self._amount:
            raise ConfigError("reserve: must be more than 0")
        held = await reserve(space, budget, run.id, self._amount, await space.timestamp_after(SETTLE_SECONDS))
        charge = Charge(space, budget, run.id, [held["reservationId"]])
        self._bill = Bill(charge, self._amount, self._cost, self.progress)
        self.bills = [self._bill]

    def end(self, value: Any) -> Coroutine[Any, Any, Any]:
        # Here it is still the thread of the caller, to whom `cost` belongs.
        return self._end(value, *self._bill.price_result(value))

    async def _end(self, value: Any, amount: int, wrong: ConfigError | None) -> Any:
        await self._bill.pay(amount)
        if wrong is not None:
            raise wrong
        return value

    def fail(self, error: BaseException) -> Coroutine[Any, Any, None]:
        return self._bill.pay(self._bill.price_error(error))


class BudgetVerbs(Verbs):
    """A part of `Runstate`."""

    @overload
    def budget(
        self,
        name: str,
        fn: F,
        *,
        reserve: Amount,
        cost: Callable[[Any], Amount] | None = ...,
        limit: Amount | None = ...,
        currency: str | None = ...,
        scale: int | None = ...,
    ) -> F: ...

    @overload
    def budget(
        self,
        name: str,
        fn: None = None,
        *,
        reserve: Amount,
        cost: Callable[[Any], Amount] | None = ...,
        limit: Amount | None = ...,
        currency: str | None = ...,
        scale: int | None = ...,
    ) -> Callable[[F], F]: ...

    def budget(
        self,
        name: str,
        fn: Callable[..., Any] | None = None,
        *,
        reserve: Amount,
        cost: Callable[[Any], Amount] | None = None,
        limit: Amount | None = None,
        currency: str | None = None,
        scale: int | None = None,
    ) -> Any:
        """Hold money before each call of a function, and charge what it cost after it.

            @runstate.budget("llm", reserve=0.40, cost=lambda answer: answer.usd, limit=50)
            def ask(question: str) -> Answer: ...

        Amounts are in major units, as float, string or Decimal, and exact to 12 decimal places.
        reserve: held while the function runs. cost: of what it gave; by default what was reserved. More than that is
        charged too, even above the limit; of less, the rest is free again.
        limit: declares the budget, which is made if there is none, and checked if there is. currency: three letters,
        USD by default. scale: decimal places of the limit, 2 by default.

        A cancelled call is charged its reservation. A function that raises is charged what it passed to `report_cost`.

        Calls raise BudgetExceededError when the budget does not cover the reserve; the function is not called then.
        """
        check_name(name, "budget")
        settings = declared_budget_settings(limit, currency, scale)
        amount = money.parse(reserve, "reserve")

        def wrap(function: F) -> F:
            check_function(function, "budget")
            run = self._run
            return wrap_function(run, function, lambda args, kwargs: _BudgetHooks(run, name, settings, amount, cost))

        return wrap if fn is None else wrap(fn)
