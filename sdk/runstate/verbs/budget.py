"""The `budget` verb: reserve money before each call or block, and charge its cost afterwards.

`runstate._operations.charges` decides the amount to charge.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Any, overload

from runstate._operations.budgets import SETTLE_SECONDS, Charge, reserve
from runstate._operations.charges import Bill
from runstate._runtime import money
from runstate.errors import ConfigError
from runstate.handles.budgets import budget_settings
from runstate.keys import check_name
from runstate.units import Amount
from runstate.verbs.calls.blocks import BlockVerb, PerCall
from runstate.verbs.calls.hooks import CallHooks
from runstate.verbs.context import RunContext
from runstate.verbs.declarations import with_declared
from runstate.verbs.runs import Run, Verbs
from runstate.verbs.wrapper import F, check_callable, wrap_function

Reserve = Amount | Callable[..., Amount]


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


@dataclass(frozen=True)
class BudgetContext(RunContext):
    """The value of a `with runstate.budget(...)` block: its `RunContext`, with a method to report its cost."""

    _bill: Bill = field(kw_only=True, repr=False, compare=False)

    def report_cost(self, amount: Amount) -> None:
        """Report money that the block has spent, to this block's budget only. Any thread or task can call it.

        Args:
            amount: The amount in major units, such as `0.004` or `"0.004"`. Reports add up.

        Raises:
            ConfigError: The amount is invalid, or the block has ended.
        """
        exact = money.parse(amount, "report_cost")
        if self._bill.ended:
            raise ConfigError(
                f"report_cost: the block under budget {self._bill.name!r} has ended; call it in the block"
            )
        self._bill.reported.append(exact)


class Budget(BlockVerb[BudgetContext]):
    """A decorator and context manager that reserves and charges money. Returned by `Runstate.budget`."""

    def __init__(
        self, run: Run, name: str, settings: Mapping[str, Any], reserve: Reserve, cost: Callable[[Any], Amount] | None
    ) -> None:
        super().__init__(run)
        self.name = name
        self._settings = settings
        self._reserve = PerCall(reserve, "reserve", money.parse)
        self._cost = cost

    def __call__(self, function: F) -> F:
        """Wrap a function so that each call is charged."""
        check_callable(function, "budget")

        def make(args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallHooks:
            return _BudgetHooks(self._run, self.name, self._settings, self._reserve.for_call(args, kwargs), self._cost)

        return wrap_function(self._run, function, make)

    def _block_hooks(self) -> CallHooks:
        if self._cost is not None:
            raise ConfigError("cost: a `with` block has no result to price; call report_cost() in the block instead")
        return _BlockHooks(self._run, self.name, self._settings, self._reserve.for_block(), None)


class _BudgetHooks(CallHooks):
    """Reserves money before one call and settles the reservation after it."""

    covers_streams = True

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

        async def open_charge(budget: Mapping[str, Any]) -> Charge:
            if not self._amount:
                raise ConfigError("reserve: must be more than 0; reserve the expected cost of the call")
            held = await reserve(space, budget, run.id, self._amount, await space.timestamp_after(SETTLE_SECONDS))
            return Charge(space, budget, run.id, [held["reservationId"]])

        charge = await with_declared(space, "budgets", self._name, self._settings, open_charge)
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


class _BlockHooks(_BudgetHooks):
    """Gives a block a context that can report its cost."""

    async def begin(self) -> None:
        await super().begin()
        outer = self.context
        self.context = BudgetContext(outer.run, outer.signal, outer.attempt, outer.key, _bill=self._bill)


class BudgetVerbs(Verbs):
    """Mixin that adds `budget` to `Runstate`."""

    @overload
    def budget(
        self,
        name: str,
        fn: F,
        *,
        reserve: Reserve,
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
        reserve: Reserve,
        cost: Callable[[Any], Amount] | None = ...,
        limit: Amount | None = ...,
        currency: str | None = ...,
        scale: int | None = ...,
    ) -> Budget: ...

    def budget(
        self,
        name: str,
        fn: Callable[..., Any] | None = None,
        *,
        reserve: Reserve,
        cost: Callable[[Any], Amount] | None = None,
        limit: Amount | None = None,
        currency: str | None = None,
        scale: int | None = None,
    ) -> Any:
        """Reserve money from a shared budget before each call or block, and charge its cost afterwards.

        Amounts are in major units, such as dollars. Pass them as `float`, `str` or `Decimal`. They are exact to 12
        decimal places.

        A cost below the reservation releases the difference. A higher cost is charged in full, even above the limit. A
        call that is cancelled while running is charged its reservation. A call that raises is charged what it passed to
        `report_cost`.

        A generator, or a stream that the function returns, is charged when it ends. If it is closed early, it is
        charged its reservation. As a context manager (`with` or `async with`), `budget` yields a `BudgetContext`.

        Args:
            name: The budget's name. All runs in the space share the budget.
            fn: The function to wrap, synchronous or async. Omit it to get a decorator or context manager.
            reserve: The amount to reserve for each call, or a function that computes it from the call's arguments.
                Must be greater than 0.
            cost: Computes the actual cost from the function's result, or from the list of a stream's items. By default,
                a call costs what it passed to `report_cost`, or else `reserve`. A block cannot use it.
            limit: The spending limit. Creates the budget if it does not exist. If omitted, the budget must exist.
            currency: A three-letter code. Defaults to `"USD"`. Requires `limit`.
            scale: The number of decimal places of the limit, from 0 to 9. Defaults to 2. Requires `limit`.

        Raises:
            ConfigError: An argument is invalid. Also raised by a call if `cost` fails.
            BudgetExceededError: At call time, the budget does not cover `reserve`. The function does not run.
            ConflictError: At call time, the budget exists and never had these settings. See `setup` to change it.
            NotFoundError: At call time, the budget does not exist and `limit` was omitted.

        Example:
            @runstate.budget("llm", reserve=0.40, cost=lambda response: response.usd, limit=50)
            def ask(question: str) -> Response: ...

            with runstate.budget("llm", reserve=0.40) as call:
                call.report_cost(0.31)
        """
        check_name(name, "budget")
        budget = Budget(self._run, name, declared_budget_settings(limit, currency, scale), reserve, cost)
        return budget if fn is None else budget(fn)
