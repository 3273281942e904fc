"""A short run of the LLM metering benchmark, and the targets by which it judges a run."""

from decimal import Decimal

import pytest
from msgspec.structs import replace

from ops.bench.llm.results import Keys, Ledger, Metered, Results, Traffic
from ops.bench.llm.runs import run_metered
from ops.bench.llm.workload import Workload
from tests.bench.support import ABOUT


def test_every_call_completes_and_is_charged_exactly_when_the_leader_is_killed():
    # Both limits make calls wait: the job needs more than `tpm`, and 40 reservations exceed the budget.
    workload = Workload(
        agents=40, processes=2, calls_per_agent=3, tokens_per_second=240, tpm=75_000, budget_margin=Decimal("0.25")
    )
    metered = run_metered(workload)
    traffic, ledger = metered.traffic, metered.ledger
    assert (traffic.errors, traffic.completed) == ({}, 120)
    assert traffic.tokens > workload.tpm
    assert metered.streams_at_kill > 0
    assert (ledger.spent, ledger.reserved) == (traffic.bill, 0)
    assert (metered.customers.exact, metered.requests.exact) == (3, 40)
    assert ledger.peak_committed <= ledger.limit == workload.budget()


@pytest.mark.parametrize(
    ("traffic_changes", "ledger_changes", "missed"),
    [
        ({}, {}, []),
        ({"completed": 799}, {}, ["Calls completed"]),
        ({"rate_limited": 17}, {}, ["Requests rejected with 429"]),
        ({"seconds": 152.0}, {}, ["Token limit used"]),  # 118% of the refill alone
        ({}, {"spent": Decimal("2.700000000001")}, ["Charged to the budget"]),
        ({}, {"reserved": Decimal("0.02")}, ["Still reserved at the end"]),
        ({}, {"peak_committed": Decimal("2.841")}, ["Peak of spent plus reserved"]),
        ({}, {"requests": {"exact": 199}}, ["Requests charged exactly their bill"]),
        ({}, {"requests": {"most_spent": Decimal("0.0601")}}, ["Most charged to one request"]),
    ],
)
def test_each_target_can_be_missed(traffic_changes, ledger_changes, missed):
    traffic = Traffic(
        800, {}, seconds=151.0, requests=816, rate_limited=16, tokens=600_000, bill=Decimal("2.7"), peak_streams=90
    )
    ledger = Ledger(Decimal("2.84"), spent=Decimal("2.70"), reserved=Decimal(0), peak_committed=Decimal("2.84"))
    customers, requests = Keys(Decimal(1), 3, Decimal(1)), Keys(Decimal("0.06"), 200, Decimal("0.02"))
    requests = replace(requests, **ledger_changes.pop("requests", {}))
    metered = Metered(replace(traffic, **traffic_changes), replace(ledger, **ledger_changes), 9, customers, requests)
    assert [row.measurement for row in Results(ABOUT, Workload(), metered, traffic).rows() if not row.met] == missed
