"""Run generated durable programs for a range of seeds. Exit with status 1 if a trial fails."""

import argparse
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from chaos.harness import node_sdk
from tests.generator.traces import MODES
from tests.generator.trial import run_trial


def positive(text):
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def print_counts(title, counters):
    print(f"\n{title}")
    for name, count in sorted(sum(counters, Counter()).items()):
        print(f"{count:7}  {name}")


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.generator", description=__doc__)
    parser.add_argument("--seeds", type=positive, default=7, help="the number of seeds (default: 7)")
    parser.add_argument("--seed-from", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--trees", type=positive, default=24, help="of each style in a trial (default: 24)")
    parser.add_argument("--jobs", type=positive, default=1, help="the number of trials to run at once (default: 1)")
    parser.add_argument("--mode", choices=MODES, action="append", help="a kind of worker to run (default: all)")
    args = parser.parse_args()
    modes = args.mode or MODES
    if "typescript" in modes and not node_sdk.has_node():
        parser.error(f"{node_sdk.node_problem()}; to run only Python, pass --mode async --mode threads")
    trials = [(mode, args.seed_from + offset) for offset in range(args.seeds) for mode in modes]
    outcomes = []
    with ProcessPoolExecutor(args.jobs) as pool:
        results = pool.map(partial(run_trial, trees=args.trees), *zip(*trials, strict=True))
        for (mode, seed), outcome in zip(trials, results, strict=True):
            print(f"seed {seed}, {mode}:", f"FAILED\n{outcome.report}\n" if outcome.report else "passed", flush=True)
            outcomes.append(outcome)
    print_counts("Shapes in the trees:", [outcome.shapes for outcome in outcomes])
    print_counts("Interruptions:", [outcome.interruptions for outcome in outcomes])
    print_counts("Totals:", [outcome.totals for outcome in outcomes])
    failures = sum(bool(outcome.report) for outcome in outcomes)
    print(f"\n{failures} of {len(trials)} trials failed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
