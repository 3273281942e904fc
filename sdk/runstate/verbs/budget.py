"""The `budget` decorator: reserve money before each call, and charge the call's cost afterwards.

`runstate._operations.charges` decides the amount to charge.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import Any, overload

from runstate._operations.budgets import SETTLE_SECONDS, Charge, reserve
from runstate._operations.charges import Bill
from runstate._runtime import money
from runstate.errors import ConfigError
from runstate.handles.budgets import budget_settings
from runstate.keys import check_name
from runstate.units import Amount
from runstate.verbs.declarations import declare
from runstate.verbs.runs import Run, Verbs
from runstate.verbs.wrapper import CallHooks, F, check_function, wrap_function


def declared_budget_settings(limit: Amount | None, currency: str | None, scale: int | None) -> dict[str, Any]:
    """Return the request fields that declare a budget, or {} if `limit` is None. Raises ConfigError."""
    if limit is None:
        if currency is not None or scale is not None:
            raise ConfigError("currency= and scale= require limit=; add it to declare the budget, or remove them")
        return {}
    settings = budget_settings("USD" if currency is None else currency, 2 if scale is None else scale, limit)
    if settings["limitMinor"] == "0":
        raise ConfigError(f"limit: must be more than 0 at {settings['scale']} decimal places; raise limit= or scale=")
    return settings


class _BudgetHooks(CallHooks):
    """Reserves money before one call and settles the reservation after it."""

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
        budget = await declare(space, "budgets", self._name, self._settings)
        if not self._amount:
            raise ConfigError("reserve: must be more than 0")
        held = await reserve(space, budget, run.id, self._amount, await space.timestamp_after(SETTLE_SECONDS))
        charge = Charge(space, budget, run.id, [held["reservationId"]])
        self._bill = Bill(charge, self._amount, self._cost, self.progress)
        self.bills = [self._bill]

    def end(self, value: Any) -> Coroutine[Any, Any, Any]:
        # Not a coroutine function, so that the user's `cost` runs in the caller's thread, not on the private loop.
        return self._end(value, *self._bill.price_result(value))

    async def _end(self, value: Any, amount: int, cost_error: ConfigError | None) -> Any:
        await self._bill.pay(amount)
        if cost_error is not None:
            raise cost_error
        return value

    def fail(self, error: BaseException) -> Coroutine[Any, Any, None]:
        return self._bill.pay(self._bill.price_error(error))


class BudgetVerbs(Verbs):
    """Mixin that adds `budget` to `Runstate`."""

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
        """Reserve money from a shared budget before each call of a function, and charge its cost afterwards.

        Amounts are in major units, such as dollars. Pass them as `float`, `str` or `Decimal`. They are exact to 12
        decimal places.

        A cost below the reservation releases the difference. A higher cost is charged in full, even above the limit. A
        call that is cancelled while running is charged its reservation. A call that raises is charged what it passed to
        `report_cost`.

        Args:
            name: The budget's name. All runs in the space share the budget.
            fn: The function to wrap, synchronous or async. Omit it to get a decorator.
            reserve: The amount to reserve for each call. Must be greater than 0.
            cost: Computes the actual cost from the function's result. By default, a call costs what it passed to
                `report_cost`, or else `reserve`.
            limit: The spending limit. Creates the budget if it does not exist. If omitted, the budget must exist.
            currency: A three-letter code. Defaults to `"USD"`. Requires `limit`.
            scale: The number of decimal places of the limit, from 0 to 9. Defaults to 2. Requires `limit`.

        Raises:
            ConfigError: An argument is invalid, or `fn` is a generator function. Also raised by a call if `cost` fails.
            BudgetExceededError: At call time, the budget does not cover `reserve`. The function does not run.
            ConflictError: At call time, the budget exists with different settings.
            NotFoundError: At call time, the budget does not exist and `limit` was omitted.

        Example:
            @runstate.budget("llm", reserve=0.40, cost=lambda response: response.usd, limit=50)
            def ask(question: str) -> Response: ...
        """
        check_name(name, "budget")
        settings = declared_budget_settings(limit, currency, scale)
        amount = money.parse(reserve, "reserve")

        def wrap(function: F) -> F:
            check_function(function, "budget")
            run = self._run
            return wrap_function(run, function, lambda args, kwargs: _BudgetHooks(run, name, settings, amount, cost))

        return wrap if fn is None else wrap(fn)
