"""The benchmark part `durable` runs with small sizes, and fails instead of reporting figures for wrong results."""

import pytest

from ops.bench.framework.rounds import Bench
from ops.bench.jobs.processes import Reply
from ops.bench.jobs.workload import WrongResult
from ops.bench.parts import durable
from tests.ops.bench.test_parts import require


def quick(measure):
    return {figure.label: figure for figure in measure(Bench(quick=True, control=lambda: 1.0))}


def test_steps_are_timed_on_both_systems():
    pytest.importorskip("dbos")
    require("initdb")
    for figure in quick(durable.measure_steps).values():
        assert [figure.ratio(peer) > 0 for peer in figure.peers] == [True, True]


def test_twenty_turns_resume_with_one_read():
    assert quick(durable.measure_replay)["Reads to resume 20 turns"].value == 1


def test_a_replay_that_pays_again_fails_the_measurement():
    class Worker:
        def ask(self, command, turns):
            return Reply([turns, turns, "hash"], seconds=1.0)

    with pytest.raises(WrongResult, match="20 model calls"):
        durable._run_agent(Worker(), 20, paid=0)


def test_waiting_jobs_keep_their_bodies_through_a_restart():
    assert quick(durable.measure_waiting)["Disk per waiting job"].value > 60
