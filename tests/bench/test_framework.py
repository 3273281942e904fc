"""Alternation, the control, and publishing each part on its own."""

import os
import sys
import time
from collections.abc import Callable, Iterable
from itertools import cycle
from pathlib import Path
from types import SimpleNamespace

import pytest

from ops.bench import __main__ as command
from ops.bench.framework import machine
from ops.bench.framework.control import MAX_DRIFT, drift
from ops.bench.framework.cpu import cpu_seconds
from ops.bench.framework.figures import Figure, Result
from ops.bench.framework.rounds import OURS, Bench, Turn
from tests.bench.support import ABOUT


def rates(*values: float) -> Turn:
    remaining = iter(values)
    return lambda: {"rate": next(remaining)}


def test_sides_alternate_with_the_control_between_them() -> None:
    order: list[str] = []

    def note(name: str, value: object) -> Callable:
        return lambda: order.append(name) or value

    Bench(control=note(".", 1.0)).alternate({"a": note("a", {}), "b": note("b", {})}, rounds=3)
    assert "".join(order) == ".a.b.b.a.a.b."


def test_a_ratio_divides_values_of_the_same_round() -> None:
    rounds = Bench(control=lambda: 1.0).alternate({OURS: rates(400, 200, 100), "etcd": rates(200, 400, 50)}, rounds=3)
    figure = rounds.figure("Claims", "rate", "/s", peers=["etcd"])
    (etcd,) = figure.peers
    assert figure.ratios(etcd) == [2, 0.5, 2]
    assert figure.ratio(etcd) == 2  # the quotient of the medians is 1


@pytest.mark.parametrize(
    ("samples", "steady"),
    [
        pytest.param([1.0, 1.2, 0.95, 1.1, 1.25, 1.0] * 3, True, id="noise"),
        pytest.param([1.0] * 8 + [4.0, 3.0] + [1.0] * 8, True, id="brief disturbance"),
        pytest.param([1.0] * 8 + [4.0] * 3 + [1.0] * 8, False, id="slow in the middle"),
        pytest.param([1.0] * 15 + [2.5] * 3, False, id="slow at the end"),
        pytest.param([2.5] * 3 + [1.0] * 15, False, id="slow at the start"),
        pytest.param([1.05**step for step in range(20)], False, id="gradual"),
        pytest.param([1.0, 1.0, 1.0, 1.0, 1.0, 2.5, 2.5], False, id="three rounds"),
        pytest.param([1.0, 2.5], False, id="one turn"),
    ],
)
def test_only_a_lasting_change_of_speed_counts_as_drift(samples: list[float], steady: bool) -> None:
    assert (drift(samples) <= MAX_DRIFT) == steady


def test_cpu_time_is_not_rounded_down_to_clock_ticks() -> None:
    assert time.process_time() <= cpu_seconds([os.getpid()])


Define = Callable[..., None]


@pytest.fixture
def define(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Define:
    """Define a part that reports a constant rate, and make the command publish into `tmp_path`."""
    monkeypatch.setattr(command, "PUBLISHED", tmp_path)
    monkeypatch.setattr(command, "PARTS", {})
    monkeypatch.setattr(machine, "describe", lambda: ABOUT)

    def define(name: str, rate: float | None, control: Iterable[float] = (1.0,)) -> None:
        def measure(bench: Bench) -> list[Figure]:
            if rate is None:
                raise RuntimeError("the server did not start")
            bench.control = cycle(control).__next__
            return [bench.alternate({OURS: lambda: {"rate": rate}}).figure("Rate", "rate", "/s")]

        command.PARTS[name] = f"fake_part_{name}"
        monkeypatch.setitem(sys.modules, f"fake_part_{name}", SimpleNamespace(measure=measure))

    return define


def published(directory: Path) -> dict[str, float]:
    return {file.stem: Result.read(directory, file.stem).figures[0].value for file in directory.iterdir()}


def test_publishing_one_part_leaves_the_others_alone(define: Define, tmp_path: Path) -> None:
    define("a", 1)
    define("b", 2)
    assert command.main(["--publish"]) == 0
    define("a", 10)
    define("b", 20)
    assert command.main(["--publish", "b"]) == 0
    assert published(tmp_path) == {"a": 1, "b": 20}


def test_a_run_that_drifts_is_rejected_and_the_earlier_figures_stay(define: Define, tmp_path: Path, capsys) -> None:
    define("a", 1)
    assert command.main(["--publish"]) == 0
    define("a", 10, control=[1, 1, 1, 4, 4, 4])
    assert command.main(["--publish"]) == 1
    assert published(tmp_path) == {"a": 1}
    assert "drifted by a factor of 4.00" in capsys.readouterr().err
    assert command.main([]) == 1


def test_a_part_that_fails_does_not_stop_the_next(define: Define, tmp_path: Path) -> None:
    define("a", None)
    define("b", 2)
    assert command.main(["--publish"]) == 1
    assert published(tmp_path) == {"b": 2}


def test_only_a_full_run_with_the_flag_is_published(define: Define, tmp_path: Path) -> None:
    define("a", 1)
    assert command.main([]) == command.main(["--quick"]) == 0
    with pytest.raises(SystemExit):
        command.main(["--quick", "--publish"])
    assert published(tmp_path) == {}
