"""A short sweep of random seeds. `make simulate SEEDS=1000` runs a longer one."""

import pytest

from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate
from tests.cluster_simulation.seeds import EARLY, ELASTIC_EVERY, run, storm
from tests.tiers import seeds

__all__ = ["EARLY"]


@seeds(range(1, 10))
def test_invariants_hold_under_random_faults(seed: int) -> None:
    assert run(seed).seen["acknowledged"] >= 3


@pytest.mark.slow
def test_the_workload_reaches_segments() -> None:
    assert any(run(seed).seen["records in segments"] for seed in range(1, 10))


@pytest.mark.slow
def test_the_faults_reach_additions_and_removals() -> None:
    reports = (run(seed).seen for seed in range(7 * ELASTIC_EVERY, 20 * ELASTIC_EVERY, ELASTIC_EVERY))
    assert any(seen["voters changed from 2 to 3"] and seen["nodes that exited as removed"] for seen in reports)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "elastic"), [(7, False), (28, True)])
def test_a_seed_replays_exactly(seed: int, elastic: bool) -> None:
    async def trace(cluster: SimulatedCluster) -> list[tuple[float, str, str, str]]:
        seen: list[tuple[float, str, str, str]] = []
        cluster.network.watchers.append(
            lambda sender, receiver, message: seen.append((cluster.loop.now, sender, receiver, str(message)))
        )
        await storm(cluster, elastic)
        return seen

    assert simulate(trace, seed=seed, limits=EARLY) == simulate(trace, seed=seed, limits=EARLY)
