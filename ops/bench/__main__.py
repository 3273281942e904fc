"""Run benchmark parts, and print their figures (`make bench`, `make bench-publish`).

    python -m ops.bench [--quick | --publish] [PART ...] [--features NAME ...] [--interfaces NAME ...] [--against DIR]

Exits with status 1 if a part fails or its control drifts. The other parts still run, and are still published.
"""

import argparse
import importlib
import os
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ops.bench.features.cases import FEATURES, INTERFACES
from ops.bench.framework import machine, tables
from ops.bench.framework.control import MAX_DRIFT
from ops.bench.framework.figures import RejectedRun, Result
from ops.bench.framework.paths import PUBLISHED
from ops.bench.framework.rounds import Bench
from ops.bench.parts import PARTS
from runstate_api.cli.core.table import table


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="ops.bench", description="Benchmark runstate on this machine.")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)} (default: all)")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--quick", action="store_true", help="only check that the parts work, with small sizes")
    mode.add_argument("--publish", action="store_true", help="replace the parts' files in ops/docs/figures")
    group = parser.add_argument_group("options of the part `features`")
    for option, names in (("--features", FEATURES), ("--interfaces", INTERFACES)):
        group.add_argument(option, nargs="+", choices=names, default=(), metavar="NAME", help=", ".join(names))
    parser.add_argument(
        "--against",
        type=lambda path: Path(path).resolve(),
        metavar="DIR",
        help="compare `batch`, and the large or selected cases of `features`, with another checkout",
    )
    options = parser.parse_args(arguments)
    if options.publish and (options.features or options.interfaces):
        parser.error("--publish replaces all figures of a part, so it takes neither --features nor --interfaces")
    selection = {"features": options.features, "interfaces": options.interfaces, "against": options.against}
    if unknown := [part for part in options.parts if part not in PARTS]:
        parser.error(f"unknown part {unknown[0]!r}; choose from {', '.join(PARTS)}")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # otherwise every restart would include compiling the server
    failed = []
    for part in options.parts or PARTS:
        try:
            result = run_part(part, quick=options.quick, **selection)
            if options.publish:
                result.publish(PUBLISHED)
            elif not options.quick:
                result.require_steady()
        except RejectedRun as error:
            print(f"{part} is rejected: {error}", file=sys.stderr)
            failed.append(part)
        except Exception:
            traceback.print_exc()
            failed.append(part)
    if failed:
        print(f"No valid result for: {' '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


def run_part(part: str, *, quick: bool, **selection: Any) -> Result:
    """Run a part and print its figures. `selection` has further attributes of `Bench`."""
    print(f"{part}:", file=sys.stderr)
    about, bench, began = machine.describe(), Bench(quick, **selection), time.monotonic()
    figures = importlib.import_module(PARTS[part]).measure(bench)
    result = Result(part, about, quick, bench.versions, bench.control_ms, figures)
    print("\n\n".join(table(header, rows) for header, rows in tables.build(figures)))
    print(f"{part} took {time.monotonic() - began:.0f} s. Control drift: {result.drift:.2f} (limit {MAX_DRIFT}).\n")
    sys.stdout.flush()
    return result


if __name__ == "__main__":
    sys.exit(main())
