"""The benchmark part `turns` runs with small sizes, and fails instead of reporting figures for wrong results."""

from types import SimpleNamespace

import pytest

from ops.bench.framework.rounds import Bench
from ops.bench.jobs.processes import Reply
from ops.bench.jobs.workload import WrongResult
from ops.bench.parts import turns
from tests.ops.bench.test_parts import require

FIRST = {"answer": "20", "calls": 21, "tool_runs": 20, "conversation": "a", "seconds": 1.0}
REPLAYED = {**FIRST, "calls": 0, "tool_runs": 0}


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch):
    monkeypatch.setattr(turns, "_SETTLE_SECONDS", 0)


def worker_that_sees(seen):
    return SimpleNamespace(ask=lambda *_: Reply(seen, seconds=1.0))


def test_the_agent_is_charged_its_bill_and_resumes_for_free():
    values = turns.runstate_turn([4])
    assert values["4.bare_ms"] > 0
    assert values["4.resume_ms"] > 0
    assert values["entries"] >= 4


def test_the_agent_runs_on_every_installed_system():
    pytest.importorskip("dbos")
    require("initdb")
    figures = {figure.label: figure for figure in turns.measure(Bench(quick=True, control=lambda: 1.0))}
    assert [peer.values[0] > 0 for peer in figures["Time to resume 4 turns"].peers][:2] == [True, True]


@pytest.mark.parametrize("wrong", [{"answer": "19"}, {"calls": 22}, {"tool_runs": 19}])
def test_a_wrong_run_fails_the_measurement(wrong):
    with pytest.raises(WrongResult):
        turns._run(worker_that_sees(FIRST | wrong), 20)


@pytest.mark.parametrize("wrong", [{"calls": 1}, {"tool_runs": 1}, {"conversation": "b"}])
def test_a_wrong_replay_fails_the_measurement(wrong):
    assert turns._resume(worker_that_sees(REPLAYED), FIRST) == 1.0
    with pytest.raises(WrongResult):
        turns._resume(worker_that_sees(REPLAYED | wrong), FIRST)
