"""`make simulate`: run many seeds in parallel, summarize their faults, and show how to replay a failure."""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context

from tests.cluster_simulation.seeds import Report, attempt

SEEDS_A_PROCESS = 50


def main() -> int:
    """Run the seeds and return the exit status, which is 0 if all passed."""
    parser = argparse.ArgumentParser(prog="make simulate", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many")
    parser.add_argument("--seed-from", type=int, default=1, help="the first one")
    parser.add_argument("--jobs", type=int, default=2, help="processes at once")
    parser.add_argument("--keep-going", action="store_true", help="run all seeds, whatever fails")
    arguments = parser.parse_args()
    seeds = range(arguments.seed_from, arguments.seed_from + arguments.seeds)
    begun = time.monotonic()
    reports: list[Report] = []
    failed: list[int] = []
    for report in attempts(seeds, arguments.jobs):
        if report.failure:
            failed.append(report.seed)
            print(f"{report.failure}\nseed {report.seed} FAILED: make simulate SEED_FROM={report.seed} SEEDS=1\n")
            if not arguments.keep_going:
                break
        else:
            reports.append(report)
            tell(report, len(reports) + len(failed), len(seeds))
        sys.stdout.flush()
    summarize(reports, time.monotonic() - begun)
    if failed:
        print(f"failed: {' '.join(map(str, sorted(failed)))}")
    return 1 if failed else 0


def attempts(seeds: range, jobs: int) -> Iterator[Report]:
    """Yield the seeds' reports as they finish.

    Workers are replaced periodically to limit memory use, and spawned so that they inherit no state.
    """
    step = SEEDS_A_PROCESS * jobs
    for first in range(seeds.start, seeds.stop, step):
        with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
            try:
                for done in as_completed([pool.submit(attempt, seed) for seed in seeds[first - seeds.start :][:step]]):
                    yield done.result()
            except GeneratorExit:
                pool.shutdown(cancel_futures=True)
                raise


def tell(report: Report, number: int, of: int) -> None:
    speed = report.simulated_s / report.real_s
    print(f"{number}/{of}: seed {report.seed} held, {report.simulated_s / 60:.1f} simulated minutes, {speed:.0f} x")


def summarize(reports: Iterable[Report], real_s: float) -> None:
    reports = list(reports)
    seen: Counter[str] = Counter()
    for report in reports:
        seen.update(report.seen)
    simulated_s = sum(report.simulated_s for report in reports)
    worked_s = sum(report.real_s for report in reports)
    print(f"\n{'happened':>10}  what")
    for what in sorted(seen):
        print(f"{seen[what]:>10}  {what}{'' if seen[what] else '   (NEVER)'}")
    print(
        f"\n{len(reports)} seeds held, {simulated_s / 60:.1f} simulated minutes in {real_s / 60:.1f} minutes, "
        f"{simulated_s / max(worked_s, 0.001):.0f} x a process"
    )


if __name__ == "__main__":
    sys.exit(main())
