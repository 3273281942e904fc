"""The checkers of late messages detect a job that stays asleep, and a run that misses the window."""

import pytest
from msgspec.structs import replace

from chaos.workloads import late_messages, node_worker
from tests.chaos.test_generations import expect
from tests.chaos.test_job_workloads import event
from tests.chaos.test_workloads import evidence, fact


def sent(moment):
    return fact(1, "late.sent", task="a", delivery=moment, moment=moment)


def received(delivery):
    return fact(2, "late.received", task="a", delivery=delivery)


def events(steps, delay_ms=0):
    return [event(f"task.{step}", "a", delayMs=delay_ms) for step in steps.split()]


WOKEN = events("started postponed started succeeded")


@pytest.mark.parametrize(
    ("happened", "violation"), [(WOKEN, None), (events("started postponed", 86_400_000), "stayed asleep")]
)
def test_a_late_message_wakes_its_job(happened, violation):
    expect(late_messages.check(evidence(sent("after"), events=happened)), violation)


@pytest.mark.parametrize(
    ("facts", "happened", "violation"),
    [
        pytest.param([sent("before"), sent("after"), received("next")], WOKEN, None, id="both moments"),
        pytest.param([sent("after")], WOKEN, "before the wait's start", id="one moment"),
        pytest.param([sent("before"), sent("after"), received("after")], WOKEN, "after the", id="polled in time"),
        pytest.param([sent("before"), sent("after")], events("started started"), "no message", id="never postponed"),
    ],
)
def test_a_run_must_hit_the_window_at_both_moments(facts, happened, violation):
    expect(late_messages.check_coverage(evidence(*facts, events=happened)), violation)


def test_each_sdk_must_hit_the_window():
    def gaps(*facts):
        found = evidence(*facts, events=WOKEN, with_node=True)
        return {gap.partition(":")[0] for gap in node_worker.check_each_sdk(late_messages.check_coverage, found)}

    python = [sent("before"), sent("after")]
    node = [replace(one, worker="node4") for one in python]
    assert (gaps(*python, *node), gaps(*python), gaps(*node)) == (set(), {"Node"}, {"Python"})
