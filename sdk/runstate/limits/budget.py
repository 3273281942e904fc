"""The `budget` verb: reserve money before each call or block, and charge its cost afterwards.

`runstate._core.work.charges` decides the amount to charge.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, TypedDict, Unpack, get_args, overload

from runstate._core.identity.keys import check_name
from runstate._core.resources.declarations import Declaration
from runstate._core.session.lease import Lease
from runstate._core.session.session import Space
from runstate._core.values import money
from runstate._core.work.call_tracking import CallTracker
from runstate._core.work.charges import Bill, note_refusal
from runstate._core.work.context import RunContext
from runstate._core.work.job_context import raise_if_attempt_ended
from runstate.config.units import Amount, Duration, parse_duration
from runstate.errors import BudgetExceededError, ConfigError, ConflictError
from runstate.limits.budget_settings import BudgetPer, declared_budget_settings
from runstate.limits.calls.blocks import BlockVerb, PerCall
from runstate.limits.calls.hooks import BillingHooks, CallHooks, StackableHooks
from runstate.limits.calls.stacks import Layer
from runstate.limits.calls.wrapper import F, check_callable, wrap_function
from runstate.limits.holds import HeldCharge, Hold, acquire_hold, hold_stage, record_hold, short_name
from runstate.limits.reservations import Charge, expiry_fields, reserve
from runstate.runs.owners import check_budgets, check_run
from runstate.runs.run import Run, Verbs
from runstate.runs.spending import note_declared

Reserve = Amount | Callable[..., Amount]
OnExpiry = Literal["release", "charge"]

if TYPE_CHECKING:

    class _BudgetOptions(TypedDict, total=False):
        cost: Callable[[Any], Amount] | None
        limit: Amount | None
        per: BudgetPer | None
        by: str | None
        warn_at: Amount | None
        currency: str | None
        scale: int | None
        timeout: Duration | None
        on_expiry: OnExpiry | None


@dataclass(frozen=True)
class BudgetContext(RunContext):
    """The `RunContext` that `with runstate.budget(...)` yields. It has a method to report the block's cost."""

    _bill: Bill = field(kw_only=True, repr=False, compare=False)

    def report_cost(self, amount: Amount) -> None:
        """Report money that the block has spent, to this block's budget only. Any thread or task can call it.

        Args:
            amount: The amount in major units, such as `0.004` or `"0.004"`. Reports add up.

        Raises:
            ConfigError: The amount is invalid, or the block has ended.
        """
        self._bill.report(amount)


class BudgetVerbs(Verbs):
    """Mixin that adds `budget` to `Runstate`."""

    @overload
    def budget(self, name: str, fn: F, *, reserve: Reserve, **options: Unpack[_BudgetOptions]) -> F: ...

    @overload
    def budget(self, name: str, fn: None = None, *, reserve: Reserve, **options: Unpack[_BudgetOptions]) -> Budget: ...

    def budget(
        self,
        name: str,
        fn: Callable[..., Any] | None = None,
        *,
        reserve: Reserve,
        cost: Callable[[Any], Amount] | None = None,
        limit: Amount | None = None,
        per: BudgetPer | None = None,
        by: str | None = None,
        warn_at: Amount | None = None,
        currency: str | None = None,
        scale: int | None = None,
        timeout: Duration | None = None,
        on_expiry: OnExpiry | None = None,
    ) -> Any:
        """Reserve money from a shared budget before each call or block, and charge its cost afterwards.

        Amounts are in major units, such as dollars. Pass them as `float`, `str` or `Decimal`. They are exact to 12
        decimal places.

        A cost below the reservation releases the difference. A higher cost is charged in full, even above the limit. A
        call that is cancelled while running, or whose process dies, is charged its reservation. A call that raises is
        charged what it passed to `report_cost`.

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
            per: `"day"`, `"week"` or `"month"` resets the spending at the start of each, in UTC, and `"never"` does
                not. `"run"` instead keeps a separate total for each request: the nearest run that has a key and that
                no job has created, or else the top-level run. Requires `limit`.
            by: The name of a tag, such as `"customer"`. Each of its values has a separate total, and the call's run
                must have the tag. Requires `limit`.
            warn_at: The amount of spending, at most `limit`, that emits the event `budget.soft-limit-reached` in the
                run whose charge reaches it. 0 means none. Requires `limit`.
            currency: A three-letter code. Defaults to `"USD"`. Requires `limit`.
            scale: The number of decimal places of the limit, from 0 to 9. Defaults to 2. Requires `limit`.
            timeout: How long a call waits for money that other calls have only reserved, in seconds or as a string such
                as `"5m"`. By default, it does not wait.
            on_expiry: What happens to the reservation if this process dies. By default, it is charged when the lease of
                the call's job expires, or else after an hour. `"charge"` charges it within 30 seconds, and `"release"`
                charges nothing.

        Raises:
            ConfigError: An argument is invalid. Also raised by a call if `cost` fails.
            BudgetExceededError: At call time, the budget does not cover `reserve`. With `timeout`, only spending
                counts for this, not reservations. The function does not run. `details` has the budget's `name`, and
                the `key` of the total under `per="run"` or `by`.
            ValidationError: At call time, the run lacks the tag that `by` names.
            TimeoutError: At call time, the money stayed reserved by other calls for `timeout`.
            ConflictError: At call time, the budget exists and never had these settings. See `setup` to change it.
            NotFoundError: At call time, the budget does not exist and `limit` was omitted.

        Example:
            @runstate.budget("llm", reserve=0.40, cost=lambda response: response.usd, limit=50)
            def ask(question: str) -> Response: ...

            with runstate.budget("llm", reserve=0.40) as call:
                call.report_cost(0.31)
        """
        check_name(name, "budget")
        settings = declared_budget_settings(limit, currency, scale, per, by, warn_at)
        budget = Budget(self._run, name, settings, reserve, cost, timeout, on_expiry)
        return budget if fn is None else budget(fn)


class Budget(BlockVerb[BudgetContext]):
    """A decorator and context manager that reserves and charges money. Returned by `Runstate.budget`."""

    def __init__(
        self,
        run: Run,
        name: str,
        settings: Mapping[str, Any],
        reserve: Reserve,
        cost: Callable[[Any], Amount] | None,
        timeout: Duration | None,
        on_expiry: OnExpiry | None,
    ) -> None:
        """Validate the arguments of `Runstate.budget`. Raises ConfigError."""
        super().__init__(run)
        self.name = name
        self.declaration = Declaration("budgets", name, settings)
        self.declaration.check_at_serve(run.space)
        self.label = f"budget {name!r}"
        self._reserve = PerCall(reserve, "reserve", money.parse)
        self._cost = cost
        self._timeout_ms = None if timeout is None else 1000 * parse_duration(timeout, "timeout")
        if on_expiry not in (None, *get_args(OnExpiry)):
            raise ConfigError(f'on_expiry: must be "release" or "charge", not {on_expiry!r:.80}')
        self._charge_on_expiry = on_expiry != "release"
        self._uses_hold = timeout is not None or on_expiry == "charge"
        if settings:
            note_declared(name)

    async def open_bill(self, run: Run, amount: int, tracker: CallTracker) -> Bill:
        """Reserve the amount for one call. Runs on the private loop."""
        space = run.space.pin()
        run_id = (await run.join()).id

        async def open_charge(budget: Mapping[str, Any]) -> Charge:
            check_budgets(run, self.label, [budget])
            if not amount:
                raise ConfigError("reserve: must be more than 0; reserve the expected cost of the call")
            if self._uses_hold:
                return HeldCharge(space, budget, run_id, await self._hold(space, run_id, amount))
            held = await reserve(
                space, budget, run_id, amount, await expiry_fields(space, charge=self._charge_on_expiry)
            )
            return Charge(space, budget, run_id, [held["reservationId"]])

        try:
            return self.bill(await self.declaration.use(space, open_charge), amount, tracker)
        except BudgetExceededError as error:
            note_refusal(error, is_cap=bool(error.details.get("exhausted")))
            raise

    def bill(self, charge: Charge, amount: int, tracker: CallTracker) -> Bill:
        """Return the bill for one call's reservation. Runs on the private loop."""
        return Bill(charge, amount, self._cost, tracker)

    async def stage(self, space: Space, budget_id: str, amount: int) -> dict[str, Any]:
        """Return the stage of `POST /calls/begin` that reserves the amount as `open_bill` does."""
        if self._uses_hold:
            return {"hold": hold_stage(self._requirements(amount), charge_on_expiry=self._charge_on_expiry)}
        expiry = await expiry_fields(space, charge=self._charge_on_expiry)
        return {"budget": {"budgetId": budget_id, "amount": money.text(amount), **expiry}}

    def _requirements(self, amount: int) -> dict[str, Any]:
        return {"budgets": [{"name": self.name, "reserve": money.text(amount)}]}

    async def _hold(self, space: Space, scope_id: str, amount: int) -> Hold:
        try:
            return await acquire_hold(
                space,
                scope_id,
                self._requirements(amount),
                label=self.label,
                timeout_ms=self._timeout_ms,
                charge_on_expiry=self._charge_on_expiry,
            )
        except ConflictError as error:
            if error.code != "CAPACITY_UNAVAILABLE":
                raise
            details = {"name": self.name, **error.details}
            raise BudgetExceededError(
                f"failed to reserve {money.text(amount)} from budget {short_name(details)!r}: other calls have "
                "reserved the rest of it; pass timeout= to wait for them",
                status=error.status,
                request_id=error.request_id,
                details=details,
            ) from error

    def __call__(self, function: F) -> F:
        """Wrap a function so that each call is charged."""
        check_callable(function, "budget")

        def make(run: Run, args: tuple[Any, ...], kwargs: dict[str, Any]) -> StackableHooks:
            return _BudgetHooks(run, self, self._reserve.for_call(args, kwargs))

        return wrap_function(self._run, function, Layer(make, self._reserve.is_callback))

    def _block_hooks(self, run: Run) -> CallHooks:
        if self._cost is not None:
            raise ConfigError("cost: a `with` block has no result to price; call report_cost() in the block instead")
        return _BlockHooks(run, self, self._reserve.for_block())


class _BudgetHooks(BillingHooks):
    """Reserves money before one call and settles the reservation after it."""

    def __init__(self, run: Run, budget: Budget, amount: int) -> None:
        raise_if_attempt_ended()
        self._run = check_run(run, budget.label)
        self._budget = budget
        self._amount = amount
        if budget._timeout_ms is not None:
            self.timeout_ms = budget._timeout_ms

    async def begin(self) -> None:
        self.context = await self._run.context()
        self.bills = [await self._budget.open_bill(self._run, self._amount, self.tracker)]

    async def stage(self, space: Space, run_id: str) -> dict[str, Any] | None:
        if (found := self._budget.declaration.cached(space)) is None or not self._amount:
            return None
        check_budgets(self._run, self._budget.label, [found])
        self._run_id, self._found = run_id, found
        self._stage = await self._budget.stage(space, found["id"], self._amount)
        return self._stage

    def adopt(self, space: Space, granted: Mapping[str, Any], sent_at: float) -> Lease | None:
        if "hold" in granted:
            hold = record_hold(space, self._run_id, self._stage["hold"], self._budget.label, granted["hold"], sent_at)
            charge: Charge = HeldCharge(space, self._found, self._run_id, hold)
        else:
            hold = None
            charge = Charge(space, self._found, self._run_id, [granted["budget"]["reservationId"]])
        self.bills = [self._budget.bill(charge, self._amount, self.tracker)]
        return None if hold is None else hold.lease


class _BlockHooks(_BudgetHooks):
    """Gives a block a context that can report its cost."""

    async def begin(self) -> None:
        await super().begin()
        outer = self.context
        self.context = BudgetContext(
            outer.run, outer.signal, outer.attempt, outer.key, outer.job_id, _bill=self.bills[0]
        )
