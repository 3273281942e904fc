"""Run a cluster under injected faults and check its guarantees. The exit status is 0 if every check passed."""

import argparse
import signal
import sys
import tempfile
import time
from pathlib import Path

from chaos.bugs import BUGS
from chaos.injection.faults import FAULTS
from chaos.report import write_report
from chaos.run import Plan, run


def main() -> int:
    """Run each seed in turn, print the results and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m chaos", description=__doc__)
    parser.add_argument(
        "--seed", type=int, default=int(time.time()), help="seed of the first run; each further run adds 1"
    )
    parser.add_argument("--runs", type=int, default=1, help="number of runs, each on a fresh cluster (default: 1)")
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of the faults in each run (default: 60)")
    parser.add_argument(
        "--faults", default="", help=f"comma-separated faults to inject, in order (default: all): {', '.join(FAULTS)}"
    )
    parser.add_argument("--bug", default="", choices=["", *BUGS], help="inject this bug into every node")
    parser.add_argument("--out", type=Path, help="directory for reports and logs (default: a new temporary directory)")
    options = parser.parse_args()
    faults = [name.strip() for name in options.faults.split(",") if name.strip()]
    if unknown := set(faults) - FAULTS.keys():
        parser.error(f"unknown fault: {', '.join(sorted(unknown))}; --help lists the faults")
    out = (options.out or Path(tempfile.mkdtemp(prefix="chaos-"))).resolve()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # unwind normally, to unmount the disks
    failed = []
    for seed in range(options.seed, options.seed + options.runs):
        folder = out / f"seed-{seed}"
        print(f"seed {seed}, in {folder}", flush=True)
        plan = Plan(seed, options.seconds, faults, options.bug)
        outcome = run(plan, folder, lambda line: print(line, flush=True))
        for verdict in outcome.verdicts:
            print(f"  {'passed' if verdict.passed else 'FAILED'}  {verdict.invariant}")
            for violation in verdict.violations[:3]:
                print(f"            {violation:.300}")
        for skipped in outcome.skipped:
            print(f"  skipped {skipped}")
        print(f"  report: {write_report(outcome, folder)}\n", flush=True)
        if not outcome.passed:
            failed.append(seed)
    if failed:
        print(f"failed seeds: {' '.join(map(str, failed))}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
