"""The soak traffic passes on a correct server and reports totals that are not exact."""

from decimal import Decimal

import pytest

import runstate.testing
from chaos.soak_traffic import send_traffic

pytestmark = pytest.mark.slow


def test_totals_are_exact():
    with runstate.testing.server():
        totals = send_traffic({}, 1)
    assert totals.problems == []
    assert set(totals.executed) == {"jobs", "calls", "claims"}
    assert totals.spent == Decimal("0.0004") * (totals.requested["jobs"] + totals.requested["calls"])


def test_a_stray_charge_is_reported():
    with runstate.testing.server() as server:
        server.client().budget("llm", lambda: None, reserve="0.000000001", limit=1_000_000)()
        (problem,) = send_traffic({}, 0.1).problems
    assert problem.startswith("money spent: expected")
