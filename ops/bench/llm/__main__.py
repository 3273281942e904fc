"""Run the LLM metering benchmark, and exit with status 1 if it misses a target (`make bench-llm`).

python -m ops.bench.llm [--publish]
"""

import argparse
import sys

from ops.bench.framework import machine
from ops.bench.framework.paths import PUBLISHED
from ops.bench.llm.results import FILE_NAME, Results
from ops.bench.llm.runs import run_metered, run_uncoordinated
from ops.bench.llm.workload import Workload
from runstate_api.cli.core.table import table


def main() -> int:
    parser = argparse.ArgumentParser(prog="ops.bench.llm", description="Benchmark LLM metering on this machine.")
    parser.add_argument("--publish", action="store_true", help=f"replace ops/docs/figures/{FILE_NAME}")
    arguments = parser.parse_args()
    workload, about = Workload(), machine.describe()
    print(f"running {workload.agents} agents with the meter, for about two minutes", file=sys.stderr)
    metered = run_metered(workload)
    print("running them without the meter", file=sys.stderr)
    results = Results(about, workload, metered, run_uncoordinated(workload))
    print(table(*results.table()))
    for cause, count in metered.traffic.errors.items():
        print(f"{count} metered calls failed with {cause}")
    if arguments.publish:
        results.write(PUBLISHED / FILE_NAME)
    return 0 if all(row.met for row in results.rows()) else 1


if __name__ == "__main__":
    sys.exit(main())
