"""Write the generated files, or check that they are up to date.

    python -m ops.generate            write them
    python -m ops.generate --check    list the outdated ones and exit with status 1

Generated files are committed so that they can be read in the repository. `make check` fails if one is outdated.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from chaos.harness import node_sdk
from ops.docgen import benchmarks, catalogs, client_reference, http_reference
from ops.docgen.cli_reference import commands, node_options
from ops.docgen.markdown import replace_block
from ops.grafana.dashboards import CLUSTER, WORK, written
from ops.stamps import PLACES, stamped

ROOT = Path(__file__).resolve().parent.parent
WIRE_TYPES = "sdk/typescript/src/core/transport/schema.ts"


def wire_types() -> str:
    """Return the TypeScript types of the HTTP API."""
    node_sdk.ensure_installed()
    command = ["node", str(node_sdk.PACKAGE / "scripts/wire-types.js")]
    document = json.dumps(http_reference.openapi_document())
    return subprocess.run(command, input=document, stdout=subprocess.PIPE, encoding="utf-8", check=True).stdout


FILES: Mapping[str, Callable[[], str]] = {
    "ops/docs/reference/node-options.md": node_options,
    "ops/docs/reference/commands.md": commands,
    "ops/docs/reference/client.md": client_reference.reference,
    "ops/docs/reference/error-codes.md": catalogs.error_codes,
    "ops/docs/reference/event-types.md": catalogs.event_types,
    "ops/docs/reference/http-reference.md": http_reference.reference,
    "ops/docs/reference/limits.md": lambda: replace_block(ROOT / "ops/docs/reference/limits.md", catalogs.limits()),
    "ops/docs/reference/benchmarks.md": lambda: benchmarks.page("benchmarks"),
    "ops/docs/reference/capacity.md": lambda: benchmarks.page("capacity"),
    "ops/docs/pictures/speed.svg": benchmarks.chart,
    "README.md": benchmarks.readme,
    "ops/grafana/cluster.json": lambda: written(CLUSTER),
    "ops/grafana/work.json": lambda: written(WORK),
    WIRE_TYPES: wire_types,
    **{name: stamped(name) for name in PLACES},
}


def main(arguments: list[str]) -> int:
    stale = []
    for name, make in FILES.items():
        if name == WIRE_TYPES and (problem := node_sdk.node_problem()):
            print(f"skipped {name}: {problem}")
            continue
        path, text = ROOT / name, make()
        if path.exists() and path.read_text(encoding="utf-8") == text:
            continue
        stale.append(name)
        if "--check" not in arguments:
            path.write_text(text, encoding="utf-8")
            print(f"wrote {name}")
    if stale and "--check" in arguments:
        print(f"generated files are outdated: {', '.join(stale)}; run `make generate` and commit", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
