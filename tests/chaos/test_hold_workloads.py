"""The checkers of the holds, caps and keys workloads accept valid histories and detect each kind of violation."""

from decimal import Decimal
from typing import Any

import pytest

from chaos.history import Observation
from chaos.workloads import caps, holds, limit_keys
from tests.chaos.test_workloads import SECOND, evidence, fact

BUDGET, COST, RESERVE = "provider-1", "0.000417", str(holds.RESERVE)
ASKED = fact(1, "holds.asked", hold="c", budget=BUDGET)
TOOK = fact(2, "holds.took", hold="c", asked_ns=SECOND, units=1, tokens=1)
SETTLING = fact(3, "holds.settling", hold="c", cost=COST)
SURVIVED = fact(20, "round.began")


def violations(facts: list[Observation], *charges: str, **row: str) -> list[str]:
    """Check a call that was charged these amounts, each of which replaces the previous one."""
    events: list[dict[str, Any]] = [
        {"type": "budget.settled", "payload": {"model": "c", "name": BUDGET, "charged": charged, "replaced": replaced}}
        for replaced, charged in zip(("0", *charges), charges, strict=False)
    ]
    budgets = {BUDGET: {"spent": charges[-1] if charges else "0", "reserved": "0", **row}}
    return list(holds.check(evidence(*facts, events=events, budgets=budgets, healed_ns=10 * SECOND)))


@pytest.mark.parametrize(
    ("facts", "allowed"),
    [
        pytest.param([ASKED, TOOK, SETTLING, SURVIVED], {COST}, id="settled"),
        pytest.param([ASKED, TOOK, SETTLING], {COST, RESERVE}, id="killed while settling"),
        pytest.param([ASKED, TOOK], {RESERVE}, id="killed during the call"),
        pytest.param([ASKED], {"0", RESERVE}, id="killed while acquiring"),
        pytest.param([ASKED, SURVIVED], {"0"}, id="withdrawn"),
    ],
)
def test_only_a_charge_that_the_history_explains_is_accepted(facts: list[Observation], allowed: set[str]) -> None:
    assert {charge for charge in ("0", COST, RESERVE, "0.01") if not violations(facts, charge)} == allowed


def test_a_late_settlement_replaces_the_charge_of_the_expiry() -> None:
    assert not violations([ASKED, TOOK, SETTLING, SURVIVED], RESERVE, COST)


@pytest.mark.parametrize("row", [{"spent": str(2 * Decimal(COST))}, {"reserved": RESERVE}])
def test_a_wrong_balance_is_detected(row: dict[str, str]) -> None:
    assert violations([ASKED, TOOK, SETTLING, SURVIVED], COST, **row)


@pytest.mark.parametrize(("kind", "amount"), [("keys.took", {"units": 1}), ("keys.used", {"tokens": 4})])
def test_usage_counts_against_its_own_key_only(kind: str, amount: dict[str, int]) -> None:
    def check(*keys: str) -> list[str]:
        facts = [fact(1, kind, key=key, hold=str(n), asked_ns=SECOND, **amount) for n, key in enumerate(keys)]
        return list(limit_keys.check(evidence(*facts)))

    assert not check("acme", "globex")
    assert check("acme", "acme")


@pytest.mark.parametrize(
    ("cost", "changes", "valid"),
    [
        pytest.param(COST, {}, True, id="valid"),
        pytest.param(COST, {"key": "globex"}, False, id="another customer pays"),
        pytest.param(COST, {"charged": "0", "spent": "0"}, False, id="only the run pays"),
        pytest.param(COST, {"spent": RESERVE}, False, id="wrong total"),
        pytest.param("0.045", {}, False, id="above the cap"),
    ],
)
def test_a_call_counts_in_both_of_its_keys(cost, changes, valid):
    keys = {caps.PER_RUN: "scp_1", caps.PER_CUSTOMER: "acme"}
    seen = {
        name: {"model": "c", "name": name, "key": key, "charged": cost, "spent": cost} for name, key in keys.items()
    }
    seen[caps.PER_CUSTOMER] |= changes
    facts = [fact(1, "caps.asked", hold="c", keys=keys), fact(3, "caps.settling", hold="c", cost=cost), SURVIVED]
    events = [{"type": "budget.settled", "payload": one} for one in seen.values()]
    budgets = {name: {"byKey": [one]} for name, one in seen.items()}
    assert (not list(caps.check(evidence(*facts, events=events, budgets=budgets, healed_ns=10 * SECOND)))) == valid
