"""Run the LLM metering benchmark, and exit with status 1 if it misses a target (`make bench-llm`).

python -m ops.bench.llm [--json FILE]
"""

import argparse
import sys
from pathlib import Path

from ops.bench.framework import machine
from ops.bench.llm.results import Results
from ops.bench.llm.runs import run_metered, run_uncoordinated
from ops.bench.llm.workload import Workload
from runstate_api.cli.core.table import table


def main() -> int:
    parser = argparse.ArgumentParser(prog="ops.bench.llm", description="Benchmark LLM metering on this machine.")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to this file")
    arguments = parser.parse_args()
    workload, about = Workload(), machine.describe()
    print(f"running {workload.agents} agents with the meter, for about two minutes", file=sys.stderr)
    metered = run_metered(workload)
    print("running them without the meter", file=sys.stderr)
    results = Results(about, workload, metered, run_uncoordinated(workload))
    print(table(*results.table()))
    for cause, count in metered.traffic.errors.items():
        print(f"{count} metered calls failed with {cause}")
    if arguments.json:
        results.write(arguments.json)
    return 0 if all(row.met for row in results.rows()) else 1


if __name__ == "__main__":
    sys.exit(main())
