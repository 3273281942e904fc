"""Start one demo worker. Arguments: the demo's process ID, and the path of the worker's record file."""

import sys
from pathlib import Path

from runstate_api.cli.core.errors import EXIT_FAILED
from runstate_api.cli.node.parent_watch import die_with
lazy from runstate_api.cli.demo.worker import work


def main(demo_pid: str, record_path: str) -> int:
    if not die_with(int(demo_pid)):
        return EXIT_FAILED
    work(Path(record_path))
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
