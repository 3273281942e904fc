"""runstate's side of the benchmark part `batch` runs. The other systems need environments that only it installs."""

from ops.bench.batch import part
from ops.bench.framework.paths import ROOT
from ops.bench.framework.rounds import OURS, Bench


def quick() -> Bench:
    return Bench(quick=True, control=lambda: 1.0)


def test_a_batch_is_measured_and_resumed() -> None:
    figures = [*part.measure_speed(quick(), {OURS: ROOT}), part.measure_resume(quick(), {OURS: ROOT})]
    assert all(figure.value > 0 for figure in figures)


def test_a_killed_batch_pays_twice_for_at_most_one_call_of_each_row() -> None:
    twice, _ = part.measure_kills(quick(), {OURS: ROOT})
    assert twice.value <= part._QUICK_ROWS
