"""Acquire a hold for each call, and settle it once with the call's outcome."""

from __future__ import annotations

import asyncio
import functools
import math
import os
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import Context
from dataclasses import dataclass, field

from runstate._core.resources.lookup import Resource, forget, put_by_name, with_named
from runstate._core.runtime import clock, native
from runstate._core.runtime.checking import refuse_in_check
from runstate._core.runtime.loop import private_loop, run_async, run_sync, spawn_threadsafe
from runstate._core.runtime.reporting import report
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.values import money
from runstate._core.work.charges import note_refusal
from runstate._core.work.job_context import confirm_attempt, raise_if_attempt_ended
from runstate.durable.attempt import IDLE_METERS
from runstate.durable.history.rules import HANDLER
from runstate.durable.state.routines import ROUTINE, failing_job
from runstate.errors import AuthError, BudgetExceededError, ConfigError, NotFoundError, RunstateError, ValidationError
from runstate.limits.holds import Hold, acquire_hold
from runstate.llm.accounts import pauses
from runstate.llm.accounts.limits import Limit, Limits, forget_stored
from runstate.llm.accounts.settlements import Fields, Terms, units
from runstate.llm.estimates import Estimator
from runstate.llm.models import undated
from runstate.llm.prices import Price, Prices
from runstate.llm.refusals import before_sending
from runstate.llm.usage import NOT_SENT, UNKNOWN, Demand, Outcome, PartialUsage
from runstate.runs.owners import check_budgets, check_run
from runstate.runs.run import Run

IDLE_SECONDS = 300.0  # a response that its caller does not read for this long counts as abandoned
MODEL_CHARACTERS = 256
WAIT_SECONDS = 1.0  # a shorter wait needs no explanation
LOOKUP_INTERVAL_SECONDS = 60.0  # of `WaitCheck`
FIRST_INTERVAL_SECONDS = 60.0  # of `BypassCheck`


@dataclass(eq=False)
class Account:
    """The state that all calls of one meter share."""

    label: str
    run: Run
    limits: Limits
    prices: Prices | None
    refund: bool
    strict: bool
    estimate_stopped: bool
    timeout_ms: float
    bypass: BypassCheck | None
    estimators: defaultdict[str, Estimator] = field(default_factory=lambda: defaultdict(Estimator))
    warned: set[Hashable] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.waits = WaitCheck()
        self.limits.check_at_serve(self.run.space)

    def has_budget(self) -> bool:
        """Return whether any call is charged money. This may block to ask the cluster."""
        if not self.limits.declares_budget:
            run_sync(self.limits.refresh(self.run.space))
        return self.limits.has_budget()

    def warn_once(self, key: Hashable, message: str) -> None:
        """Log a warning, unless this meter has logged one with the same key."""
        if key not in self.warned:
            self.warned.add(key)
            report(f"{self.label}: {message}")

    def require_step(self, what: str, alternative: str = "") -> None:
        """Like `warn_if_unrecorded`, for a paid call. Outside a step, it raises ConfigError and fails the job."""
        refuse_in_check(f"uses {what}")
        routine = ROUTINE.get()
        if (
            routine is not None
            and routine.number == HANDLER
            and not routine.execution.store.origin.has_bare_meter_calls
        ):
            with before_sending():
                raise failing_job(
                    f"{self.label}: a durable job does not record {what}, so each replay would pay again. Move it into "
                    f"a @runstate.step that returns the response{alternative and ', or '}{alternative}."
                )
        self.warn_if_unrecorded(what, alternative)

    def warn_if_unrecorded(self, what: str, alternative: str = "") -> None:
        """Warn if a durable job makes a call that its history cannot record, unless a step's result covers it.

        `alternative` says how to record it. Raises ConfigError in a replay check.
        """
        refuse_in_check(f"uses {what}")
        if (routine := ROUTINE.get()) is not None:
            message = (
                f"a durable job does not record {what}, so each restart repeats it; move it into a @runstate.step that "
                f"has no further step or wait after it{alternative and ', or '}{alternative}"
            )
            routine.warn_if_replayed(what, functools.partial(self.warn_once, ("unrecorded", what), message))


class Ticket:
    """The hold of one call. Only the first outcome counts, from whichever thread it comes.

    The hold of a background response without usage is not settled. It expires, which charges the reservation in a way
    that a retrieval can replace.

    Attributes:
        outcome: What the call is charged if it ends now.
        partial: Returns what the response has shown, if it is a stream that has not reached its end.
        background: The provider finishes the call whatever its caller does.
        may_bypass_limits: A call that names no model is sent even if some model has limits of its own.
        is_recorded: A durable job records the response. The settlement of a whole one waits for `send_postponed`.
        idle_since: When the response was last read, by `clock.monotonic`, or None while the caller waits for it.
        reading_loop: The event loop that reads the response. While it runs, the response is not idle.
        pause_until: When a limit resets that a successful response reported as used up, by `clock.monotonic`.
        admitted_at: When the limits let the call start, by `clock.monotonic`, or None until then.
    """

    _hold: Hold
    _idle_timer: asyncio.TimerHandle

    def __init__(self, account: Account, demand: Demand, tokens: tuple[int, int] | None = None) -> None:
        """Compute what to acquire. `tokens` replaces the estimate. Raises ConfigError if the model has no price."""
        IDLE_METERS.clear()
        self.account = account
        self._run = check_run(account.run.current(), account.label)
        self.demand = demand
        self.outcome = UNKNOWN
        self.partial: Callable[[], PartialUsage | None] | None = None
        self.background = self.is_recorded = False
        self.may_bypass_limits = False
        self.idle_since: float | None = None
        self.reading_loop: asyncio.AbstractEventLoop | None = None
        self.pause_until = 0.0
        self.admitted_at: float | None = None
        self.timeout_ms = account.timeout_ms
        self._ended = self._abandoned = self._is_whole = False
        self._is_labelled = False
        self._pid = os.getpid()
        self._limits = account.limits.of(demand.model)
        self._estimator = account.estimators[demand.model]
        self._given_tokens = tokens
        self._tokens = tokens or self._estimator.expected(demand, refund=account.refund)
        self._prices = account.prices if any(limit.option == "budget" for limit in self._limits) else None
        try:
            self._reserve = self._price(self._estimator, strict=account.strict)
        except ConfigError:
            if account.limits.declares_budget:
                raise
            # The stored budget may have been deleted. Otherwise `_declare` finds it, and raises this again.
            self._prices = None
            self._reserve = Price(0)
        self._taken: dict[str, int] = {}
        self._settled: Fields | None = None

    def _price(self, estimator: Estimator, *, strict: bool) -> Price:
        """Return the worst-case price or, unless `strict`, that of a typical call if it is less."""
        if self._prices is None:
            return Price(0)
        if self.demand.ceiling is not None:
            return self._prices.price_of(self.demand, self.demand.ceiling)
        prices = [self._prices.bound(self.demand, estimator.worst_input(self.demand))]
        if not strict:
            typical = estimator.typical(self.demand)
            tokens = self._given_tokens or (typical.input_tokens, typical.output_tokens)
            prices.append(self._prices.worst(self.demand, *tokens))
            if typical.cache_read_tokens and not self._given_tokens:
                prices.append(self._prices.price_of(self.demand, typical))
        return min(prices, key=lambda priced: priced.amount)

    def end_response(self, outcome: Outcome) -> None:
        """Set the outcome of a response that was read to its end, and warn if it has no usage."""
        self.outcome = outcome
        self._is_whole = True
        if outcome is UNKNOWN and not self._is_labelled:
            charge = "their reservation" if self._stopped_at() is None else "an estimate"
            message = f"a response of model {self.demand.model!r} reported no usage; such calls are charged {charge}"
            self.account.warn_once(message, message)

    def _stopped_at(self) -> PartialUsage | None:
        """Return the partial usage from which to estimate the charge, or None if the reservation is charged."""
        return self.partial() if self.partial and self.account.estimate_stopped and not self.background else None

    def unpriced(self) -> list[str]:
        """Return the tools and options of the request that would make its charge an estimate."""
        return self._prices.unpriced(self.demand) if self._prices else []

    def summary(self) -> Fields:
        """Return the tokens and the cost of the settlement, if there was one, as fields of a history's record."""
        if (settled := self._settled) is None:
            return {}
        fields: Fields = {
            name: settled[name] for name in ("inputTokens", "outputTokens", "estimated") if name in settled
        }
        if self._prices is not None:
            charges = settled.get("budgets")
            fields["cost"] = charges[0]["amount"] if charges else money.text(self._reserve.amount)
        return fields

    def acquire(self) -> None:
        """Block until the call may start."""
        with self._run.monitor():
            run_sync(self._acquire(), self._undelivered)

    async def aacquire(self) -> None:
        """Async version of `acquire`."""
        with self._run.monitor():
            await run_async(self._acquire(), self._undelivered)

    def settle(self) -> None:
        """Charge the outcome. An outage is not raised, because the provider has already done the work."""
        if not self._is_open():
            return
        if native.thread_id() == private_loop().thread_id:  # the garbage collector is closing a dropped stream
            self.abandon()
        else:
            run_sync(self._settle(), shield=True)

    async def asettle(self) -> None:
        """Async version of `settle`."""
        if self._is_open():
            await run_async(self._settle(), shield=True)

    def abandon(self) -> None:
        """Settle in the background. Safe in a finalizer, and at exit, after which `settle` no longer needs the loop."""
        if self._is_open():
            self._abandoned = True
            spawn_threadsafe(self._settle())

    def _is_open(self) -> bool:
        return not (self._ended or self._abandoned) and self._pid == os.getpid()

    def _undelivered(self, _: None) -> None:
        self.outcome = NOT_SENT
        self.abandon()

    # The rest runs on the private loop.

    async def label(self, label: str, note: str) -> None:
        """Let any process settle the hold, if it has money. See `Hold.label`."""
        if self._prices is not None:
            self._is_labelled = True
            await self._hold.label(label, note)

    def send_postponed(self) -> asyncio.Task[None] | None:
        """See `Hold.send_postponed`."""
        return self._hold.send_postponed() if self._ended else None

    async def _acquire(self) -> None:
        raise_if_attempt_ended()
        space = self._run.space
        resources = await self._declare()
        check_budgets(self._run, self.account.label, resources)
        tentative = True
        while True:
            try:
                with self._explaining_wait():
                    self._hold = await self._acquire_hold(resources, tentative=tentative)
                break
            except BudgetExceededError as error:
                # Refused calls teach nothing, so one long output could otherwise lock every key out for good.
                # Only this second request counts as the key's refusal.
                if "key" not in error.details or not tentative:
                    likely = self._price(self._estimator, strict=False).amount
                    refusal = await _explain_refusal(
                        space, error, reserved=self._reserve.amount, likely=likely, unlimited=self._explain_unlimited()
                    )
                    note_refusal(refusal, is_cap=True)
                    raise refusal from None
                first = self._price(Estimator(), strict=self.account.strict)
                self._reserve = min(self._reserve, first, key=lambda priced: priced.amount)
                tentative = False
            except (NotFoundError, ValidationError):  # a resource may have been deleted, or its limit lowered
                for resource in resources:
                    forget(space, resource)
                forget_stored(space)
                stale = resources
                resources = await self._declare()
                if list(map(_version, resources)) == list(map(_version, stale)):
                    raise
        try:
            await confirm_attempt()  # the cluster grants a hold without checking the job's token
        except BaseException:
            self._hold.abandon()
            raise
        self.admitted_at = clock.monotonic()
        if self.account.bypass is not None:
            self.account.bypass.note_call(space, self.demand.model, self._of("budgets"))
        self._settle_if_idle()

    def _explain_unlimited(self) -> str | None:
        """Return the cause and the remedy, if the call reserves its model's largest output."""
        if self._prices is None or self.demand.output_limit is not None or not self.account.strict:
            return None
        return (
            f"A request for model {self.demand.model!r} has no output limit, so it reserves "
            f"{money.text(self._reserve.amount)} for up to {self._prices.output_bound(self.demand)} output tokens. "
            "Set an output limit in the request, such as max_tokens, or raise the budget."
        )

    def _explaining_wait(self) -> AbstractContextManager[None]:
        if (cause := self._explain_unlimited()) is None:
            return nullcontext()

        def warn(budget: str) -> None:
            self.account.warn_once("waits", f"calls wait because others have reserved budget {budget!r}. {cause}")

        return self.account.waits.watching(self._run.space, [limit.name for limit in self._of("budgets")], warn)

    async def _declare(self) -> list[Resource]:
        await self.account.limits.refresh(self._run.space)
        self._check_named()
        self._limits = self.account.limits.of(self.demand.model)
        prices = self.account.prices if self._of("budgets") else None
        if prices is not self._prices:  # a budget that the meter omits has been found, or was deleted
            self._prices = prices
            self._reserve = self._price(self._estimator, strict=self.account.strict)
        if self.demand.server is not None and (keys := await self._pause_keys()):
            self._limits = pauses.with_keys(self._limits, keys)
        return [await self._declare_limit(limit) for limit in self._limits]

    def _check_named(self) -> None:
        """Refuse a call that would evade the limits of its model because it names none, or else warn of it."""
        if self.demand.model or not self.account.limits.has_model_limits():
            return
        message = "a request that names no model, such as a stored prompt, bypasses models=; add `model` to it"
        self.account.warn_once(message, message)  # a client may hide the error
        if not self.may_bypass_limits:
            raise failing_job(f"{self.account.label}: {message}")

    async def _pause_keys(self) -> list[Limit]:
        """Return the keys that carry the call's pauses, or none if the API key may not create their quotas."""
        space = self._run.space
        limits = self.account.limits
        has_own_quota = limits.has_own_quota(self.demand.model)
        keys = pauses.keys_for(limits.pause_owner, space.id, self.demand, has_own_quota=has_own_quota)

        async def can_declare(limit: Limit) -> bool:
            try:
                await self._declare_limit(limit)
            except AuthError as error:
                if error.code != "FORBIDDEN":
                    raise
                return False
            return True

        for key in keys:
            if not await space.cached(("pauses", key.name), functools.partial(can_declare, key)):
                return []
        return keys

    async def _declare_limit(self, limit: Limit) -> Resource:
        space = self._run.space
        found = await limit.declaration.resolve(space)
        if limit.kind == "budgets" and found["currency"] != "USD":
            raise ConfigError(
                f"budgets: {limit.name!r} is in {found['currency']}, but a meter charges dollars; use a budget in USD"
            )
        if limit.kind != "allowances" or units(limit.option, *self._tokens) <= found["unitsLimit"]:
            return found
        forget(space, found)  # its limit may have been raised
        return await limit.declaration.resolve(space)

    async def _acquire_hold(self, resources: list[Resource], *, tentative: bool) -> Hold:
        account = self.account
        self._taken = {
            limit.name: max(1, min(units(limit.option, *self._tokens), resource["unitsLimit"]))
            for limit, resource in zip(self._limits, resources, strict=True)
            if limit.kind == "allowances"
        }
        requirements = {
            "quotas": [
                drop_none(name=limit.name, key=limit.key, units=self._taken[limit.name])
                for limit in self._of("allowances")
            ],
            "pools": [{"name": limit.name, "units": 1} for limit in self._of("permits")],
            "budgets": [
                {"name": limit.name, "reserve": money.text(self._reserve.amount)} for limit in self._of("budgets")
            ],
        }
        return await acquire_hold(
            self._run.space,
            (await self._run.join()).id,
            {kind: needed for kind, needed in requirements.items() if needed},
            label=account.label,
            timeout_ms=self.timeout_ms,
            charge_on_expiry=True,
            model=self.demand.model[:MODEL_CHARACTERS] or None,
            tentative=tentative and self._prices is not None,
        )

    def _of(self, kind: str) -> list[Limit]:
        return [limit for limit in self._limits if limit.kind == kind]

    def _settle_if_idle(self) -> None:
        since = None if self.reading_loop and self.reading_loop.is_running() else self.idle_since
        left = IDLE_SECONDS - (0 if since is None else clock.monotonic() - since)
        if left > 0:
            self._idle_timer = asyncio.get_running_loop().call_later(left, self._settle_if_idle)
        else:
            self.abandon()

    async def _settle(self) -> None:
        if self._ended:
            return
        if self.outcome is UNKNOWN and self._is_labelled:
            self._end()
            await self._hold.let_expire()
        else:
            await self._charge(self.outcome, postpone=self.is_recorded and self._is_whole)

    def _end(self) -> None:
        self._ended = True
        self._idle_timer.cancel()

    async def _charge(self, outcome: Outcome, *, postpone: bool = False) -> None:
        self._end()
        if self._hold.lease.ended:
            return
        if not outcome.sent:
            await self._hold.release()
            return
        terms = Terms(
            demand=self.demand,
            limits=self._limits,
            tokens=self._tokens,
            taken=self._taken,
            prices=self._prices,
            reserved=self._reserve,
            estimator=self._estimator,
            refund=self.account.refund,
            warn_once=self.account.warn_once,
        )
        fields: Fields = {}  # these charge everything that was acquired
        try:
            partial = self._stopped_at() if outcome.usage is None else None
            fields = self._settled = terms.settlement(outcome, partial, self.pause_until - clock.monotonic())
        finally:
            if postpone:
                self._hold.settle_soon(fields)
            else:
                await self._hold.settle(fields)


def _version(resource: Resource) -> tuple[str, int | None]:
    return resource["id"], resource.get("unitsLimit")


# ------------------------------------------------------------------ explanations, on the private loop


async def _explain_refusal(
    space: Space, error: BudgetExceededError, *, reserved: int, likely: int, unlimited: str | None
) -> BudgetExceededError:
    """Return a budget's refusal with its remedies. It is `exhausted` if the reservation exceeds the whole limit.

    Args:
        space: The space.
        error: The cluster's error.
        reserved: The amount that was refused.
        likely: The amount that `reserve="estimate"` would reserve.
        unlimited: The result of `Ticket._explain_unlimited`, if that is the cause of the amount.
    """
    remedies = [unlimited] if unlimited else []
    details = error.details
    if "key" not in details and await _exceeds_limit(space, details["name"], reserved):
        details = {**details, "exhausted": True}
    with suppress(ConfigError):  # an overdrawn budget has a negative amount
        if likely < reserved and likely <= money.parse(details.get("available", ""), "available"):
            remedies.append(
                "The meter reserves a call's worst-case price. To reserve its expected price of "
                f'{money.text(likely)} instead, pass reserve="estimate".'
            )
    message = " ".join([f"{error.message.removesuffix('.')}.", *remedies]) if remedies else error.message
    return BudgetExceededError(
        message, code=error.code, status=error.status, request_id=error.request_id, details=details
    )


async def _exceeds_limit(space: Space, budget: str, amount: int) -> bool:
    """Read the limit again, because a job must not fail for good over one that has been raised."""
    with suppress(RunstateError):
        found = await put_by_name(space, "budgets", budget, {})
        return amount > int(found["limitMinor"]) * money.minor_unit(found["scale"])
    return False


class WaitCheck:
    """Warns once if one meter's requests without an output limit wait for money.

    A request that waits does not learn what it waits for, so this reads the budgets, at most once a minute.
    """

    def __init__(self) -> None:
        self._due_at = 0.0

    @contextmanager
    def watching(self, space: Space, budgets: Sequence[str], warn: Callable[[str], None]) -> Iterator[None]:
        """Call `warn` with the name of a budget that has waiters, if the block takes long."""

        def start() -> None:
            if clock.monotonic() >= self._due_at:
                self._due_at = clock.monotonic() + LOOKUP_INTERVAL_SECONDS
                private_loop().spawn_daemon(self._check(space, budgets, warn))

        # In an empty context, so that the lookup is no part of the caller's job or trace.
        timer = asyncio.get_running_loop().call_later(WAIT_SECONDS, start, context=Context())
        try:
            yield
        finally:
            timer.cancel()

    async def _check(self, space: Space, budgets: Sequence[str], warn: Callable[[str], None]) -> None:
        with suppress(RunstateError):
            for name in budgets:
                reply = await with_named(
                    space, "budgets", name, lambda found: space.request("GET", f"/budgets/{found['id']}")
                )
                if reply.body.get("waiting"):
                    self._due_at = math.inf
                    warn(name)
                    return


class BypassCheck:
    """Warns about a meter that spends freely beside another that charges the same model to a budget of another name.

    The lookups become rarer, but never end, because another meter may start at any time.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self.due_at = 0.0
        self._interval_seconds = FIRST_INTERVAL_SECONDS

    def note_call(self, space: Space, model: str, budgets: Sequence[Limit]) -> None:
        """Start a lookup in the background, if one is due. Runs on the private loop."""
        now = clock.monotonic()
        if now >= self.due_at and not budgets:
            self.due_at = now + self._interval_seconds
            self._interval_seconds *= 2
            # In an empty context, so that a lookup that finds nothing is no error in the caller's trace.
            Context().run(private_loop().spawn_daemon, self._check(space, model))

    async def _check(self, space: Space, model: str) -> None:
        if (budget := await self._find(space, model)) is not None:
            self.due_at = math.inf
            report(
                f"meter {self._name!r}: its calls are neither limited by budget {budget!r} nor charged to it. Name it "
                "in budgets=, as the other meters do. If this one should charge nothing, pass budgets={}."
            )

    async def _find(self, space: Space, model: str) -> str | None:
        """Return a budget that other meters charge for the model."""
        with suppress(RunstateError):
            for row in (await space.request("GET", "/spending", query={"by": "model"})).body["spending"]:
                if row["kind"] == "MODEL" and undated(row["name"]) == undated(model):
                    return str(row["budget"])
        return None
