"""Run generated durable programs for a range of seeds. Exit with status 1 if a trial fails."""

import argparse
import sys
from concurrent.futures import ProcessPoolExecutor

from chaos.harness import node_sdk
from tests.generator.trial import MODES, run_trial


def positive(text):
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.generator", description=__doc__)
    parser.add_argument("--seeds", type=positive, default=20, help="the number of seeds (default: 20)")
    parser.add_argument("--seed-from", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--jobs", type=positive, default=1, help="the number of trials to run at once (default: 1)")
    parser.add_argument("--mode", choices=MODES, action="append", help="a kind of worker to run (default: all)")
    args = parser.parse_args()
    modes = args.mode or MODES
    if "typescript" in modes and not node_sdk.has_node():
        parser.error(f"{node_sdk.node_problem()}; to run only Python, pass --mode async --mode threads")
    trials = [(mode, args.seed_from + offset) for offset in range(args.seeds) for mode in modes]
    failures = 0
    with ProcessPoolExecutor(args.jobs) as pool:
        reports = pool.map(run_trial, [mode for mode, _ in trials], [seed for _, seed in trials])
        for (mode, seed), report in zip(trials, reports, strict=True):
            print(f"seed {seed}, {mode}:", f"FAILED\n{report}\n" if report else "passed", flush=True)
            failures += bool(report)
    print(f"{failures} of {len(trials)} trials failed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
