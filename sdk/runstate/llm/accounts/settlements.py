"""Turn the outcome of a call into the amounts that settle its hold. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from runstate._core.transport.encoding import drop_none
from runstate._core.values import money
from runstate.llm.accounts.limits import Limit
from runstate.llm.accounts.pauses import length_of
from runstate.llm.estimates import Estimator
from runstate.llm.prices import Price, Prices, remedy_for
from runstate.llm.usage import Demand, Outcome, PartialUsage, Usage

COOLDOWN_SECONDS = (1, 3600)

Fields = dict[str, Any]


def units(option: str, inputs: int, outputs: int) -> int:
    """Return the units that a call with these tokens takes from the quota of an option."""
    return {"tpm": inputs + outputs, "input_tpm": inputs, "output_tpm": outputs}.get(option, 1)


@dataclass(frozen=True)
class Terms:
    """What a call was admitted with.

    Attributes:
        tokens: The input and output tokens that the call was expected to count against the quotas.
        taken: The units that the hold took, by the name of the quota. They are at most the quota's limit.
        prices: None for a call without a budget.
    """

    demand: Demand
    limits: Sequence[Limit]
    tokens: tuple[int, int]
    taken: Mapping[str, int]
    prices: Prices | None
    reserved: Price
    estimator: Estimator
    refund: bool
    warn_once: Callable[[Hashable, str], None]

    def settlement(self, outcome: Outcome, partial: PartialUsage | None, pause_seconds: float) -> Fields:
        """Return the fields of the settle request.

        Args:
            outcome: How the call ended.
            partial: Gives the estimate for an outcome without usage. Without it, the reservation is charged.
            pause_seconds: How long the quotas pause, unless the outcome has its own cooldown.
        """
        if outcome.cooldown_seconds is not None:
            return self._rate_limited(outcome, outcome.cooldown_seconds)
        fields = self._basis(self.reserved, estimated=True)
        try:
            if outcome.usage is not None:
                fields = self._billed(outcome.usage, outcome.cost)
            elif partial is not None:
                fields = self._billed(self.estimator.stopped(self.demand, partial), None, estimated=True)
        except ValueError as error:  # genai-prices rejects counts that contradict each other
            self.warn_once("price", f"failed to price a call, so its reservation is charged: {error}")
        return self._with_pause(fields, pause_seconds)

    def _rate_limited(self, outcome: Outcome, seconds: float) -> Fields:
        """Keep the units taken if the provider may have fewer left than the quotas say. A refund would keep it so."""
        refunded = self._billed(Usage(), None)
        quotas = self._of("allowances")
        inputs = self.tokens[0]
        if outcome.input_limit is None:
            oversized = any(units(limit.option, inputs, 0) > self.taken[limit.name] for limit in quotas)
        else:
            oversized = inputs > outcome.input_limit
        if oversized:  # no pause makes room for it, and the rejection says nothing about other calls
            return refunded
        capped = any(units(limit.option, *self.tokens) > self.taken[limit.name] for limit in quotas)
        covered = [left >= units(option, *self.tokens) for option, left in outcome.tokens_left.items()]
        low, high = COOLDOWN_SECONDS
        fields = refunded if capped or (covered and all(covered)) else self._charge(0)
        return self._with_pause(fields, min(max(seconds, low), high))

    def _billed(self, billed: Usage, cost: int | None, *, estimated: bool = False) -> Fields:
        usage = billed.total()
        ran = usage.input_tokens or usage.output_tokens or usage.audio_seconds or usage.input_characters
        if ran and not estimated:
            self.estimator.record(self.demand, usage)
        priced = self.prices.price_of(self.demand, billed, cost) if self.prices and ran else Price(cost or 0)
        if ran and self.demand.ceiling is not None and self.reserved.amount and not priced.amount:
            raise ValueError(f"model {self.demand.model!r} has no price for its {' and '.join(usage.counts())}")
        for name in priced.unpriced:
            model = self.demand.model or billed.model or "unknown"
            message = f"{name!r} in a call of model {model!r} has no known price; such charges are estimates"
            remedy = remedy_for(name, model)
            self.warn_once(("unpriced", name), f"{message}. {remedy}." if remedy else message)
        inputs = self.demand.counted_input(usage)
        quotas = []
        for limit in self._of("allowances"):
            least = self.taken[limit.name] if ran and not self.refund else 0
            quotas.append({"name": limit.name, "units": max(least, units(limit.option, inputs, usage.output_tokens))})
        return {
            "quotas": quotas,
            **self._charge(priced.amount),
            **self._basis(priced, estimated=estimated or bool(priced.unpriced)),
            "inputTokens": usage.input_tokens,
            "outputTokens": usage.output_tokens,
        }

    def _charge(self, amount: int) -> Fields:
        return {"budgets": [{"name": limit.name, "amount": money.text(amount)} for limit in self._of("budgets")]}

    def _basis(self, priced: Price, *, estimated: bool) -> Fields:
        """Return the fields that tell the spending report how a charge was computed."""
        if not self.prices:
            return {}
        return drop_none(estimated=estimated or None, priceList=priced.price_list)

    def _with_pause(self, fields: Fields, seconds: float) -> Fields:
        if seconds <= 0:
            return fields
        quotas: dict[str, Fields] = {name: {"name": name, "units": taken} for name, taken in self.taken.items()}
        quotas |= {quota["name"]: quota for quota in fields.get("quotas", ())}
        for name in (limit.name for limit in self.limits if length_of(seconds) in limit.pauses):
            quotas[name]["cooldownMs"] = math.ceil(1000 * seconds)
        return {**fields, "quotas": list(quotas.values())}

    def _of(self, kind: str) -> list[Limit]:
        return [limit for limit in self.limits if limit.kind == kind]
