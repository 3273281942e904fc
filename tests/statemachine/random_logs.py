"""Write random logs to standard output for other builds to replay. `replay` describes the format.

Later builds run this version of the file, so its arguments must not change: the initial feature level, then the seeds.
"""

from __future__ import annotations

import sys
from base64 import b64encode

from runstate_statemachine.schema import log_entry
from tests.statemachine.invariants.test_properties import happen

STEPS = 60


def main(level: str, *seeds: str) -> None:
    log_entry.FEATURE_LEVEL = int(level)
    logs = [[b64encode(data) for _, data in happen(int(seed), STEPS).log] for seed in seeds]
    sys.stdout.buffer.write(b"\n\n".join(map(b"\n".join, logs)))


if __name__ == "__main__":
    main(*sys.argv[1:])
