"""Replay logs from standard input in a separate process, and print their digests.

Each line is one base64-encoded entry, and an empty line starts a new log. The output has the chain digest and the
content digest of each log. The script uses the build in the current directory, which may be the baseline; `--source`
prints its path.
"""

from __future__ import annotations

import sys
from base64 import b64decode
from collections.abc import Iterable
from pathlib import Path

if Path("statemachine/machine.py").exists():  # the baseline; today's names would import the installed current build
    from statemachine.entry import decode_entry
    from statemachine.image_state import content_of
    from statemachine.machine import Machine
else:
    from runstate_statemachine.machine import Machine
    from runstate_statemachine.schema.log_entry import decode_entry
    from runstate_statemachine.store.snapshot import content_of


def digests(log: Iterable[bytes]) -> str:
    """The chain digest and the content digest of a machine that ran the log."""
    machine = Machine()
    for index, data in enumerate(log, start=1):
        machine.apply(index, decode_entry(data))
    return f"{machine.chain.hex()} {content_of(machine.store).digest.hex()}"


if __name__ == "__main__":
    if sys.argv[1:] == ["--source"]:
        print(sys.modules[Machine.__module__].__file__)
        sys.exit()
    for log in sys.stdin.buffer.read().split(b"\n\n"):
        print(digests(map(b64decode, log.splitlines())))
