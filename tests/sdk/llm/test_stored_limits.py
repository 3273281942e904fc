"""A meter applies the limits that are stored under its name, and a worker refuses to start with other values."""

import pytest

from runstate import BudgetExceededError, ConfigError, ConflictError, TimeoutError
from runstate.llm import Meter
from runstate.llm.accounts import limits

PRICES = {"small": {"input": 0, "output": 1000}, "large": {"input": 0, "output": 1000}}


def meter(cluster, **options):
    """Return a meter with a client of its own, as in another process."""
    return Meter("llm", prices=PRICES, timeout=0, runstate=cluster.server.client(), **options)


def spend_a_dollar(meter, model="small"):
    with meter.call(model, input_tokens=1, max_output_tokens=1000) as call:
        call.report_usage(input_tokens=1, output_tokens=1000)


@pytest.mark.parametrize("options", [{}, {"rpm": 100}, {"budgets": {"team": "50"}}])
def test_meter_is_charged_to_the_budget_that_it_omits(cluster, caplog, options):
    spend_a_dollar(meter(cluster, budget="2"))
    second = meter(cluster, **options)
    spend_a_dollar(second)
    with pytest.raises(BudgetExceededError, match="'llm'"):
        spend_a_dollar(second)
    assert (cluster.money(), caplog.messages) == ((2, 0), [])


def test_empty_budgets_charge_nothing_but_keep_the_stored_quotas(cluster):
    spend_a_dollar(meter(cluster, budget="1", rpm=2))
    free = meter(cluster, budgets={})
    spend_a_dollar(free)
    with pytest.raises(TimeoutError, match="rpm"):
        spend_a_dollar(free)
    assert cluster.money() == (1, 0)


@pytest.mark.parametrize("limit", [{"concurrency": 1}, {"rpm": 1}, {"output_tpm": 1000}])
@pytest.mark.parametrize("of_model", [False, True])
def test_meter_waits_for_the_quota_or_pool_that_it_omits(cluster, limit, of_model):
    first = meter(cluster, **({"models": {"small": limit}} if of_model else limit))
    second = meter(cluster)
    with first.call("small", input_tokens=1, max_output_tokens=1000) as call:
        with pytest.raises(TimeoutError, match=next(iter(limit))):
            spend_a_dollar(second)
        if of_model:
            spend_a_dollar(second, "large")
        call.report_usage(input_tokens=1, output_tokens=1000)


def test_stored_budget_of_a_model_covers_its_snapshots_and_no_other_model(cluster):
    spend_a_dollar(meter(cluster, models={"small": {"budget": "1"}}))
    second = meter(cluster, models={"small": {"rpm": 100}})
    with pytest.raises(BudgetExceededError, match="'llm:small'"):
        spend_a_dollar(second, "small-2025-01-01")
    spend_a_dollar(second, "large")


def test_meter_follows_a_budget_that_is_created_and_deleted_later(cluster, monkeypatch):
    early = meter(cluster)
    spend_a_dollar(early)
    cluster.rs.setup(budgets={"llm": 5})
    with monkeypatch.context() as patched:
        patched.setattr(limits, "REFRESH_SECONDS", 0)
        spend_a_dollar(early)
    assert cluster.money() == (1, 0)
    cluster.rs.budgets.delete("llm")
    spend_a_dollar(early)


def test_model_without_a_price_is_refused_only_while_the_stored_budget_exists(cluster, monkeypatch):
    monkeypatch.setattr(limits, "REFRESH_SECONDS", 0)
    cluster.rs.setup(budgets={"llm": 5})
    free = meter(cluster)
    with pytest.raises(ConfigError, match="price"):
        spend_a_dollar(free, "unlisted")
    cluster.rs.budgets.delete("llm")
    spend_a_dollar(free, "unlisted")


@pytest.mark.parametrize(
    ("stored", "edited"),
    [
        ({"budget": "5"}, {"budget": "10"}),
        ({"rpm": 5}, {"rpm": 10}),
        ({"models": {"small": {"concurrency": 5}}}, {"models": {"small": {"concurrency": 10}}}),
        ({"budgets": {"cap": {"limit": 5, "per": "run"}}}, {"budgets": {"cap": {"limit": 10, "per": "run"}}}),
    ],
)
def test_edited_limit_stops_serve_before_it_takes_a_job(cluster, stored, edited):
    spend_a_dollar(meter(cluster, **stored))
    changed = Meter("llm", prices=PRICES, runstate=cluster.rs, **edited)
    job = cluster.rs.agent("grade", lambda row: spend_a_dollar(changed)).send(1)
    with pytest.raises(ConflictError, match=r"already exists with \w+=5, not \w+=10. To change it"):
        cluster.rs.serve()
    assert (job.status().state, job.status().attempt) == ("waiting", 0)
