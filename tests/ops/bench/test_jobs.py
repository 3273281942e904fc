"""The benchmark part `jobs` runs on every system, and fails instead of reporting figures for wrong results."""

import math
from typing import Any, cast

import pytest

from ops.bench.framework.rounds import Bench
from ops.bench.jobs import part
from ops.bench.jobs.processes import Program, Reply
from ops.bench.jobs.systems import Sizes, celery_turn, runstate_turn
from ops.bench.jobs.workload import Workload, WrongResult
from ops.bench.peers.programs import MissingProgram

SIZES = Sizes(warm_up=2, gather=20, serial_gather=20, large_gather=20, calls=2)


@pytest.fixture
def peers() -> None:
    try:
        part.peer_versions()
    except MissingProgram as error:
        pytest.skip(str(error))


@pytest.mark.usefixtures("peers")
def test_a_quick_run_compares_every_system() -> None:
    bench = Bench(quick=True)
    figures = part.measure(bench)

    [headline] = [figure for figure in figures if figure.headline]
    assert [peer.name.split()[0].rstrip(",") for peer in headline.peers] == ["Celery", "procrastinate", "DBOS"]
    assert {"Celery", "Redis", "procrastinate", "DBOS", "PostgreSQL"} <= bench.versions.keys()
    for figure in figures:
        assert all(0 < value < math.inf for value in [figure.value, *map(figure.ratio, figure.peers)]), figure.label


def test_counts_the_requests_and_log_operations_of_a_serial_worker() -> None:
    values = runstate_turn(SIZES)

    # Each job is admitted and completed before the next one starts.
    assert values["gather_serial.requests"] >= 1
    assert values["gather_serial.entries"] >= 1
    assert values["gather_serial.operations"] >= 2


@pytest.mark.usefixtures("peers")
def test_a_worker_that_exits_fails_the_measurement_with_its_output() -> None:
    with pytest.raises(RuntimeError, match=r"(?s)the worker of with_celery exited.*no-such-pool"):
        celery_turn(["--pool=no-such-pool"], SIZES)


@pytest.mark.parametrize("results", [[0, 1], [0, 2, 1], [0, 1, None]], ids=["lost", "swapped", "empty"])
def test_a_wrong_result_fails_the_measurement(results: list[int | None]) -> None:
    class Caller:
        def ask(self, *arguments: Any, **options: Any) -> Reply:
            return Reply(results, seconds=1.0)

    program = cast(Program, Caller())
    with pytest.raises(WrongResult):
        Workload([], program, program, settle_seconds=0).warm_up(["gather"], jobs=3)
