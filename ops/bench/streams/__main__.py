"""Print the figures of some sections of the part `streams`, optionally at other sizes. It publishes nothing."""

import argparse
from dataclasses import replace

from ops.bench.framework import control, tables
from ops.bench.framework.rounds import Bench
from ops.bench.streams.part import QUICK, SECTIONS, Sizes
from runstate_api.cli.core.table import table


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m ops.bench.streams", description=__doc__)
    parser.add_argument("sections", nargs="+", choices=SECTIONS)
    parser.add_argument("--quick", action="store_true", help="only check that the sections work, with small sizes")
    parser.add_argument("--mock-loads", type=int, nargs="+", help="the numbers of answers in the section mock")
    parser.add_argument("--worker-loads", type=int, nargs="+", help="the same for the section worker")
    parser.add_argument("--seconds", type=float, help="how long each load is measured, at most 25")
    parser.add_argument("--waiting-jobs", type=int, help="the number of waiting jobs")
    options = vars(parser.parse_args())
    if (options["seconds"] or 0) > 25:  # the mock gets an answer's text in a header, which it limits to 8 kB
        parser.error("--seconds must be at most 25")
    given = {name: options[name] for name in ("mock_loads", "worker_loads", "seconds", "waiting_jobs") if options[name]}
    sizes = replace(QUICK if options["quick"] else Sizes(), **given)
    bench = Bench(options["quick"])
    for name in options["sections"]:
        figures = SECTIONS[name](bench, sizes)
        print("\n\n".join(table(header, rows) for header, rows in tables.build(figures)), end="\n\n", flush=True)
    print(f"Control drift: {control.drift(bench.control_ms):.2f} (limit {control.MAX_DRIFT}).")


if __name__ == "__main__":
    main()
