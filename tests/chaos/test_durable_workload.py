"""The checkers of durable jobs accept correct histories, and detect each kind of violation."""

import pytest

from chaos.workloads import durable
from tests.chaos.test_generations import expect
from tests.chaos.test_workloads import evidence, fact


def stale(accepted):
    return fact(1, "durable.stale", request="/messages/m/steps", accepted=accepted)


def history(writers=(1, 1, 2), messages=("received",) * 4):
    return fact(9, "durable.history", task="a", writers=list(writers), messages=list(messages))


def received(*numbers):
    return [fact(2, "durable.received", task="a", topic="plain", position=at, data=n) for at, n in enumerate(numbers)]


def ran(delivery, key="k", at=3):
    return fact(at, "durable.ran", task="a", step="draft", delivery=delivery, key=key)


def returned(delivery, ran_in):
    return fact(4, "durable.returned", task="a", step="draft", delivery=delivery, ran_in=ran_in)


@pytest.mark.parametrize(
    ("facts", "violation"),
    [
        ([stale(False), history()], None),
        ([stale(True), history()], "accepted the token"),
        ([stale(False), history(writers=[1, 2, 1])], "a replaced delivery appended"),
    ],
)
def test_a_replaced_worker_cannot_append(facts, violation):
    expect(durable.check_fencing(evidence(*facts)), violation)


@pytest.mark.parametrize(
    ("facts", "violation"),
    [
        pytest.param([*received(0), *received(0, 1), history()], None, id="a replay"),
        pytest.param([*received(1, 0), history()], "message 1 of plain instead of 0", id="reordered"),
        pytest.param([*received(0, 0), history()], "message 0 of plain instead of 1", id="received twice"),
        pytest.param([history(messages=["received"] * 4 + ["pending"])], "each message once", id="stored twice"),
        pytest.param(received(0), "never finished", id="lost"),
    ],
)
def test_each_acknowledged_message_is_received_once_and_in_order(facts, violation):
    expect(durable.check_messages(evidence(fact(1, "durable.sent", task="a"), *facts)), violation)


def test_a_job_may_wait_for_ever_if_its_sender_was_killed():
    expect(durable.check_messages(evidence(*received(0))), None)


@pytest.mark.parametrize(
    ("facts", "violation"),
    [
        pytest.param([ran(1), ran(2), returned(2, 2), returned(3, 2)], None, id="interrupted, then replayed"),
        pytest.param([ran(2), returned(2, 2), ran(1, at=5)], None, id="a paused worker resumes"),
        pytest.param([ran(1), returned(1, 1), ran(2)], "but ran in [1, 2]", id="repeated"),
        pytest.param([ran(1), ran(2), returned(3, 1)], "but ran in [1, 2]", id="a late outcome"),
        pytest.param([ran(1), ran(2, key="other")], "several keys", id="a new key"),
    ],
)
def test_a_recorded_step_never_runs_again(facts, violation):
    expect(durable.check_steps(evidence(*facts)), violation)


EXERCISED = {
    "stale token": stale(False),
    "ran again": ran(2),
    "outcome was replayed": returned(3, 2),
    "message was replayed": received(0)[0],
}


@pytest.mark.parametrize("missing", [None, *EXERCISED])
def test_a_run_must_replace_and_replay_durable_jobs(missing):
    facts = [one for name, one in EXERCISED.items() if name != missing]
    expect(durable.check_coverage(evidence(ran(1), *received(0), *facts)), missing)
