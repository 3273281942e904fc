"""A budget is a spending limit shared by all runs in a space. Workers reserve money before they spend it.

Amounts are in major units, such as dollars, and are exact to 12 decimal places. A budget's `scale` defines the minor
unit of its limit and of the `*Minor` fields. At scale 2, "31" means 0.31.

A budget with `per="run"` or `by=` is split: each key has a separate total. The key is a run's ID or the tag's value,
and the cluster finds it from the run that reserves.

Example:
    await rs.budgets.ensure("llm", currency="USD", scale=2, limit="50.00")
    reservation = await run.budget("llm").reserve(amount="0.40")
    await reservation.settle(amount="0.31", usage_key="call-7")
    await reservation.void(usage_key="call-7")  # releases the remaining 0.09
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal, TypedDict, cast, overload

from runstate._core.resources import resource_settings
from runstate._core.resources.lookup import (
    OMITTED,
    Key,
    Resource,
    get_by_name,
    is_split,
    parse_key,
    put_by_name,
    with_named,
)
from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.runtime.loop import private_loop
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.values import money
from runstate.config.units import Amount, Moment, check_count, from_minor, to_rfc3339
from runstate.errors import ConfigError, NotFoundError
from runstate.limits import reservations
from runstate.limits.budget_settings import BudgetPer, BudgetPeriod, budget_changes, budget_settings, limit_minor
from runstate.runs import spending

KeyOrder = Literal["key", "spent"]
ReportPeriod = Literal["current", "previous", "all"]
_ReserveResult = tuple[Mapping[str, Any], Mapping[str, Any]]  # the budget and the reserve response

KEYS_PAGE = 1000

_BALANCE_FIELDS = ("available", "availableMinor", "spentMinor", "reservedMinor")  # they compare a total with the limit


class _Split(TypedDict, total=False):
    perRun: bool
    byTag: str


class _OfKey(TypedDict, total=False):
    key: str


class _AtCap(TypedDict, total=False):
    atCap: bool


class _KeysStatus(_OfKey, _AtCap, total=False):
    keys: int
    keysAtCap: int
    overridden: bool


class BudgetSettings(_Split):
    """The settings of a budget.

    Attributes:
        currency: A three-letter code, such as `USD`.
        scale: The number of decimal places of the minor unit.
        limitMinor: The limit in minor units, as a string of digits. In a split budget, it applies to each key.
        softLimitMinor: `warn_at` in minor units, or `None`.
        resetEvery: `DAY`, `WEEK`, `MONTH` or `NEVER`.
        resetsAt: When the spending next resets to 0 (RFC 3339), or `None`.
        perRun, byTag: How the budget is split. Present only if it is.
    """

    id: str
    name: str
    currency: str
    scale: int
    limitMinor: str
    softLimitMinor: str | None
    resetEvery: str
    resetsAt: str | None


class BudgetKey(_AtCap):
    """The balance of one key of a split budget.

    Attributes:
        key: The tag's value, or the run's ID.
        name: The tag's value, or the run's key or name.
        limit, spent, reserved, available: Exact amounts in major units.
        overridden: Whether the key has its own limit.
        atCap: Present if the key has spent its limit, or was refused because too little of it is left.
    """

    key: str
    name: str
    limit: str
    spent: str
    reserved: str
    available: str
    overridden: bool


class ReservationStatus(_OfKey):
    """A reservation, as listed in a budget's status.

    Attributes:
        holder: The worker that made the reservation.
        reserved, spent: The exact amounts still reserved and already charged, in major units.
        reservedMinor, spentMinor: The same amounts in minor units.
        state: `ACTIVE`, `SETTLED`, `VOIDED`, or `RELEASED` if it expired.
        settleBy: When the reservation expires (RFC 3339), or `None`.
        key: The key that it counts against, in a split budget.
    """

    id: str
    scopeId: str
    holder: str
    reservedMinor: str
    spentMinor: str
    state: str
    settleBy: str | None
    reserved: str
    spent: str


class BudgetStatus(BudgetSettings, _KeysStatus):
    """The settings and balance of a budget, or of one of its keys.

    A split budget as a whole has no balance: `limit` is that of each key, `spent` and `reserved` are the sums over all
    keys, and `available`, `availableMinor`, `spentMinor` and `reservedMinor` are absent.

    Attributes:
        limit, spent, reserved, available: Exact amounts in major units.
        spentMinor: The spending in minor units, rounded up, excluding any overdraft.
        availableMinor: The available amount in minor units, rounded down.
        reservedMinor: The remainder of the limit, in minor units.
        reservations: The active reservations and the most recently ended ones.
        keys: The number of stored keys of a split budget.
        keysAtCap: The number of its keys that are at their cap, if any.
        key, overridden, atCap: The key that was asked for, whether it has its own limit, and whether it is at its cap.
    """

    spentMinor: str
    reservedMinor: str
    availableMinor: str
    limit: str
    spent: str
    reserved: str
    available: str
    reservations: list[ReservationStatus]


class _RowDetails(TypedDict, total=False):
    name: str
    scopeId: str
    key: str
    ancestors: list[str]
    estimated: str
    priceLists: list[str]


class SpendingRow(_RowDetails):
    """Part of what a budget was charged.

    Attributes:
        kind: `TAG`, `MODEL` or `RUN`. The remainder is in `NO_TAG`, `IDLE_TAGS`, `NO_MODEL`, `OTHER_MODELS`,
            `PURGED_RUNS` and `UNTRACKED`, which have no `name`.
        name: The tag's value, the model, or the run's name if it has one.
        scopeId, key, ancestors: A run's ID, its key if it has one, and the names of the runs above it.
        amount: Exact, in major units.
        estimated: The part of the amount that is an estimate, if any.
        priceLists: The latest four price lists that priced it, if any.
    """

    budgetId: str
    budget: str
    currency: str
    kind: str
    amount: str
    calls: int
    inputTokens: int
    outputTokens: int


class _Incomplete(TypedDict, total=False):
    incomplete: str


class SpendingReport(_Incomplete):
    """What a budget was charged in a period.

    Attributes:
        start: When the period began (RFC 3339). `None` for all periods, or if it is unknown.
        end: When the next one begins. `None` for all periods, or if the budget never resets.
        total: The exact sum of the rows, in major units.
        rows: Ordered by name, or with the newest run first.
        incomplete: Present if some values of the tag have no row. It explains why, and is also logged as a warning.
    """

    budgetId: str
    budget: str
    currency: str
    start: str | None
    end: str | None
    total: str
    rows: list[SpendingRow]


class Settled(TypedDict):
    """The result of `BudgetReservation.settle`.

    Amounts are exact and in major units. The `*Minor` fields give them in minor units, rounded up.

    Attributes:
        state: The reservation's new state.
        charged: The part of the amount that was charged.
        uncharged: The part that was not charged, because it exceeded the budget's limit.
        remaining: The amount that is still reserved.
    """

    reservationId: str
    state: str
    chargedMinor: str
    unchargedMinor: str
    remainingMinor: str
    charged: str
    uncharged: str
    remaining: str


class Voided(TypedDict):
    """The result of `BudgetReservation.void`.

    Attributes:
        released: The exact amount that became available again, in major units.
        releasedMinor: The same amount in minor units, rounded up.
    """

    reservationId: str
    state: str
    releasedMinor: str
    released: str


class BudgetsAPI:
    """Creates, updates and deletes the budgets of a space, and reports their spending. Available as `rs.budgets`."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def ensure(
        self,
        name: str,
        *,
        currency: str,
        scale: int,
        limit: Amount,
        per: BudgetPer | None = None,
        by: str | None = None,
        warn_at: Amount | None = None,
    ) -> BudgetSettings:
        """Create a budget if it does not exist, and return its settings. An existing budget is never changed.

        Args:
            name: The budget's name, unique in the space.
            currency: A three-letter code, such as `"USD"`.
            scale: The number of decimal places of the minor unit, from 0 to 9. Use 2 for cents.
            limit: The spending limit in major units, such as `"50.00"`. A string must fit the scale exactly. A number
                is rounded down to a minor unit.
            per, by, warn_at: As in `runstate.budget`. One that is omitted is not compared with an existing budget's.

        Raises:
            ConfigError: An argument is invalid.
            ConflictError: The budget exists with different settings. `details["differs"]` lists them.
        """
        return await run_call(_ensure(self._space, name, budget_settings(currency, scale, limit, per, by, warn_at)))

    @overload
    async def update(
        self, name: str, *, limit: Amount | None = None, per: BudgetPeriod | None = None, warn_at: Amount | None = None
    ) -> BudgetSettings: ...

    @overload
    async def update(self, name: str, *, key: Key, limit: Amount) -> BudgetKey: ...

    async def update(
        self,
        name: str,
        *,
        key: Key = OMITTED,
        limit: Amount | None = None,
        per: BudgetPeriod | None = None,
        warn_at: Amount | None = None,
    ) -> BudgetSettings | BudgetKey:
        """Change a budget's settings for all workers at once, and return them. Omitted settings are unchanged.

        Spending is kept. The currency, the scale, `by` and `per="run"` cannot be changed.
        Requires the `resource_config` permission.

        Args:
            name: The budget's name.
            key: Gives this key of a split budget its own `limit`, which may be 0 or below its spending, and returns the
                key's balance. A key is the tag's value, or the run's ID.
            limit: The new limit in major units, as in `ensure`.
            per: The new period: `"day"`, `"week"`, `"month"`, or `"never"` to stop the resets.
            warn_at: The new amount for `budget.soft-limit-reached`, or 0 to remove it.

        Raises:
            ConfigError: An argument is invalid, or `key` was given and the budget is not split.
            ConflictError: The limit is below what is spent or reserved in a budget without keys.
            ValidationError: The limit is below `warn_at`.
            NotFoundError: The budget does not exist.
        """
        return await run_call(_update(self._space, name, key, limit, per, warn_at))

    async def reset_limit(self, name: str, *, key: Key) -> BudgetKey:
        """Remove a key's own limit, so that the budget's applies again, and return its balance. Spending is kept."""
        return await run_call(_set_key_limit(self._space, name, key, None))

    async def keys(
        self, name: str, *, order: KeyOrder = "key", limit: int | None = None, at_cap: bool = False
    ) -> list[BudgetKey]:
        """Return the keys of a split budget that have spent money, were refused, or have their own limit.

        Args:
            name: The budget's name.
            order: `"key"`, or `"spent"` for the largest spending first. A long list takes several requests, so in that
                order it can miss a key that is charged meanwhile.
            limit: The most keys to return. Defaults to all.
            at_cap: Returns only the keys that are at their cap, in no particular order.

        Raises:
            ConfigError: An argument is invalid, or the budget is not split.
            NotFoundError: The budget does not exist.
        """
        return await run_call(_keys(self._space, name, order, limit, at_cap))

    async def spending(
        self, name: str, *, by: str = "run", period: ReportPeriod = "current", run_id: str | None = None
    ) -> SpendingReport:
        """Return every row of a budget's spending, with the period that they cover and their total.

        Args:
            name: The budget's name.
            by: What a row is: `"run"`, `"model"`, or `"tag:customer"` for each value of the tag `customer`.
            period: `"current"`, `"previous"` or `"all"`.
            run_id: Count only this run and its descendants. It needs a name, a key or tags, and excludes a tag in `by`.

        Raises:
            ConfigError: An argument is invalid.
            ConflictError: The budget has no previous period on record.
            NotFoundError: The budget does not exist.
        """
        return cast(SpendingReport, await run_call(spending.read_report(self._space, name, by, period, run_id)))

    async def delete(self, name: str) -> None:
        """Delete a budget and its record of spending. Requires the `resource_config` permission.

        Raises:
            ConflictError: The budget has an active reservation, or a queue or an unfinished job requires it.
            NotFoundError: The budget does not exist.
        """
        await run_call(resource_settings.delete(self._space, "budgets", name))


async def _ensure(space: Space, name: str, settings: Mapping[str, Any]) -> BudgetSettings:
    return cast(BudgetSettings, await put_by_name(space, "budgets", name, settings))


async def _update(
    space: Space, name: str, key: Key, limit: Amount | None, per: BudgetPeriod | None, warn_at: Amount | None
) -> BudgetSettings | BudgetKey:
    if key is not OMITTED:
        if limit is None or per is not None or warn_at is not None:
            raise ConfigError("key= takes limit= and nothing else, because all keys share per= and warn_at=")
        return await _set_key_limit(space, name, key, limit)
    resource_settings.require_changes("budgets", name, drop_none(limit=limit, per=per, warn_at=warn_at))
    budget = await resource_settings.find(space, "budgets", name)
    changes = budget_changes(budget, limit, per, warn_at)
    return cast(BudgetSettings, await resource_settings.patch(space, "budgets", budget, changes))


async def _set_key_limit(space: Space, name: str, key: Key, limit: Amount | None) -> BudgetKey:
    text = parse_key(key)
    budget = await resource_settings.find(space, "budgets", name)
    _check_split(budget, text)
    body = {"key": text, "limitMinor": None if limit is None else limit_minor(limit, budget["scale"])}
    return cast(BudgetKey, (await space.request("POST", f"/budgets/{budget['id']}/key-limit", body)).body)


async def _keys(space: Space, name: str, order: KeyOrder, limit: int | None, at_cap: bool) -> list[BudgetKey]:
    if order not in ("key", "spent"):
        raise ConfigError(f"order: must be 'key' or 'spent', not {order!r:.80}")
    wanted = math.inf if limit is None else check_count(limit, "limit")
    budget = await resource_settings.find(space, "budgets", name)
    _check_split(budget)
    rows: dict[str, BudgetKey] = {}  # a key whose spending changes can appear on two pages
    cursor, filters = None, {"atCap": "true" if at_cap else None}
    while True:
        query = {"order": order, "limit": min(wanted - len(rows), KEYS_PAGE), "cursor": cursor}
        page = (await space.request("GET", f"/budgets/{budget['id']}/keys", query=query | filters)).body
        rows |= {row["key"]: row for row in page["keys"]}
        if (cursor := page["nextCursor"]) is None or len(rows) >= wanted:
            return list(rows.values())


def _check_split(budget: Resource, key: str | None = None) -> None:
    name = budget["name"]
    if not is_split(budget):
        raise ConfigError(f"budget {name!r} has no keys, because it was created without per='run' or by=")
    if key is not None and budget.get("perRun") and not key.startswith("scp_"):
        raise ConfigError(f"key: the keys of budget {name!r} are run IDs, not {key!r:.80}; pass the run's run_id()")


class BudgetRef:
    """A handle for using a budget from one run. Returned by `run.budget(name)`."""

    _identified_by = ("scope_id", "name")

    def __init__(self, space: Space, scope_id: str, name: str) -> None:
        self._space = space
        self.scope_id = scope_id
        self.name = name

    async def reserve(self, *, amount: Amount, settle_by: Moment | None = None) -> BudgetReservation:
        """Reserve money before spending it.

        Args:
            amount: The amount in major units.
            settle_by: When the unsettled remainder is released automatically, as an RFC 3339 string or a timezone-aware
                `datetime`. By default, the reservation lasts until it is settled or voided, or its run is deleted.

        Raises:
            BudgetExceededError: The available amount is less than `amount`.
            NotFoundError: The budget does not exist.
        """
        return BudgetReservation(self._space, *await run_call(self._reserve(amount, settle_by), self._void_abandoned))

    async def reservation(self, reservation_id: str) -> BudgetReservation:
        """Look up a reservation by ID, such as one from the `resources` of an admitted task.

        Raises:
            NotFoundError: The budget does not exist, or does not list this reservation.
        """
        return BudgetReservation(self._space, *await run_call(self._reservation(reservation_id)))

    async def status(self, *, key: Key = OMITTED) -> BudgetStatus:
        """Return the budget's current balance and reservations.

        Args:
            key: Reads one key of a split budget: the tag's value, or the run's ID. Without it, the result has the sums
                over all keys, and no `available`.

        Raises:
            ConfigError: `key` was given and the budget is not split.
            NotFoundError: The budget does not exist.
        """
        return await run_call(self._status(key))

    async def _reserve(self, amount: Amount, settle_by: Moment | None) -> _ReserveResult:
        by = drop_none(settleBy=to_rfc3339(settle_by, "settle_by"))

        async def reserve(budget: Resource) -> _ReserveResult:
            return budget, await reservations.reserve(
                self._space, budget, self.scope_id, money.parse(amount, "amount"), by
            )

        return await with_named(self._space, "budgets", self.name, reserve)

    def _void_abandoned(self, reserved: _ReserveResult) -> None:
        budget, response = reserved
        private_loop().spawn(reservations.void(self._space, budget, response["reservationId"]))

    async def _status(self, key: Key = OMITTED) -> BudgetStatus:
        space, text = self._space, parse_key(key)

        async def read(budget: Resource) -> Any:
            if text is not None:
                _check_split(budget, text)
            return (await space.request("GET", f"/budgets/{budget['id']}", query={"key": text})).body

        status = await with_named(space, "budgets", self.name, read)
        absent = _BALANCE_FIELDS if text is None and is_split(status) else ()
        return cast(BudgetStatus, {field: value for field, value in status.items() if field not in absent})

    async def _reservation(self, reservation_id: str) -> _ReserveResult:
        status = await self._status()
        for row in status["reservations"]:
            if row["id"] == reservation_id:
                return await get_by_name(self._space, "budgets", self.name), {**row, "reservationId": reservation_id}
        raise NotFoundError(f"budget {self.name!r} lists no reservation {reservation_id!r}; check the budget's name")


class BudgetReservation:
    """Money reserved from a budget. The attributes reflect this handle's last request.

    Attributes:
        id: The reservation's ID.
        reserved_minor: The amount that is still reserved, in minor units.
        state: `ACTIVE`, `SETTLED`, `VOIDED`, or `RELEASED` if it expired.
    """

    _identified_by = ("id",)

    def __init__(self, space: Space, budget: Mapping[str, Any], response: Mapping[str, Any]) -> None:
        self._space = space.pin()
        self._budget = budget
        self.id: str = response["reservationId"]
        self.reserved_minor: str = response["reservedMinor"]
        self._reserved: str = response["reserved"]
        self.state: str = response["state"]

    @property
    def reserved(self) -> str:
        """The exact amount that is still reserved, in major units, as of this handle's last request."""
        return self._reserved

    async def settle(
        self, *, amount: Amount, usage_key: str, allow_overrun: bool = False, final: bool = False
    ) -> Settled:
        """Charge an amount to the reservation. Any remainder stays reserved, unless `final` is true.

        Args:
            amount: The cost in major units. Charging the whole reserved amount ends the reservation.
            usage_key: An idempotency key for this charge. Settling again with the same key charges nothing more.
            allow_overrun: Whether to charge more than is reserved, up to the budget's limit.
            final: Charge the full amount and release the remainder. This works even above the limit or after the
                reservation has expired.

        Raises:
            ConflictError: The reservation has ended, or `amount` exceeds what is reserved, and the options do not allow
                that.
            ConfigError: `amount` is invalid.
        """
        return await run_call(self._settle(amount, usage_key, allow_overrun, final), shield=True)

    async def void(self, *, usage_key: str) -> Voided:
        """Release the amount that is still reserved, and end the reservation.

        Args:
            usage_key: An idempotency key for this release.

        Raises:
            ConflictError: The reservation has already ended.
        """
        return await run_call(self._void(usage_key), shield=True)

    async def _settle(self, amount: Amount, usage_key: str, allow_overrun: bool, final: bool) -> Settled:
        exact = money.parse(amount, "amount")
        body: dict[str, Any] = {"amount": money.text(exact), "workKey": usage_key, "allowOverrun": allow_overrun}
        if final:
            body["final"] = True
        settled = await self._post("settle", body)
        self.reserved_minor, self._reserved = settled["remainingMinor"], settled["remaining"]
        return cast(Settled, settled)

    async def _void(self, usage_key: str) -> Voided:
        voided = await self._post("void", {"workKey": usage_key})
        self.reserved_minor, self._reserved = "0", from_minor("0", self._budget["scale"])
        return cast(Voided, voided)

    async def _post(self, action: str, body: Mapping[str, Any]) -> Mapping[str, Any]:
        path = f"/budgets/{self._budget['id']}/{action}"
        response = (await self._space.request("POST", path, {"reservationId": self.id, **body})).body
        self.state = response["state"]
        return response

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} of {self._budget['name']!r}: {self.reserved} {self.state.lower()}>"


class BlockingBudgetsAPI(Blocking[BudgetsAPI]):
    """Blocking version of `BudgetsAPI`."""

    ensure = blocking(BudgetsAPI.ensure)
    reset_limit = blocking(BudgetsAPI.reset_limit)
    keys = blocking(BudgetsAPI.keys)
    spending = blocking(BudgetsAPI.spending)
    delete = blocking(BudgetsAPI.delete)

    if TYPE_CHECKING:  # the type of `blocking` cannot carry overloads

        @overload
        def update(
            self,
            name: str,
            *,
            limit: Amount | None = None,
            per: BudgetPeriod | None = None,
            warn_at: Amount | None = None,
        ) -> BudgetSettings: ...

        @overload
        def update(self, name: str, *, key: Key, limit: Amount) -> BudgetKey: ...

        def update(self, name: str, **changes: Any) -> Any: ...

    else:
        update = blocking(BudgetsAPI.update)


class BlockingBudgetReservation(Blocking[BudgetReservation]):
    """Blocking version of `BudgetReservation`."""

    id: str
    reserved_minor: str
    state: str

    settle = blocking(BudgetReservation.settle)
    void = blocking(BudgetReservation.void)

    @property
    def reserved(self) -> str:
        """The amount that is still reserved. See `BudgetReservation.reserved`."""
        return self._handle.reserved


class BlockingBudgetRef(Blocking[BudgetRef]):
    """Blocking version of `BudgetRef`."""

    scope_id: str
    name: str

    reserve = blocking(BudgetRef.reserve, BlockingBudgetReservation)
    reservation = blocking(BudgetRef.reservation, BlockingBudgetReservation)
    status = blocking(BudgetRef.status)
