"""Replay logs from standard input in a separate process, and print their digests.

Each line is one base64-encoded entry, and an empty line starts a new log. The output has a line for each log, with a
digest of the chain and of all records after each entry. The script uses the build in the current directory, which may
be a baseline; `--source` prints its path.
"""

from __future__ import annotations

import gc
import sys
from base64 import b64decode
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from pathlib import Path

from msgspec import msgpack

if Path("statemachine/machine.py").exists():  # the first baseline; today's names would import the installed build
    from statemachine.entry import FormatError, decode_entry
    from statemachine.image_state import encode_record
    from statemachine.machine import Machine
else:
    from runstate_statemachine.machine import Machine
    from runstate_statemachine.schema.log_entry import FormatError, decode_entry
    from runstate_statemachine.store.tables import encode_record


class StateDigest:
    """A running digest of a new state machine's chain and records."""

    def __init__(self, machine: Machine) -> None:
        self._machine, self._hashes, self._content = machine, {}, 0
        machine.store.take_dirty()

    def update(self) -> str:
        """Return the digest. Call this after every entry, so that a record is compared even if it is deleted later."""
        for key, record in self._machine.store.take_dirty().items():
            self._content ^= self._hashes.pop(key, 0)
            if record is not None:
                self._hashes[key] = int.from_bytes(blake2b(msgpack.encode(key) + encode_record(record)).digest())
                self._content ^= self._hashes[key]
        return blake2b(self._machine.chain + self._content.to_bytes(64), digest_size=8).hexdigest()


def digests(log: Iterable[bytes]) -> Iterator[str]:
    """Apply each entry and yield a digest of the state."""
    machine = Machine()
    digest = StateDigest(machine)
    for index, data in enumerate(log, start=1):
        try:
            machine.apply(index, decode_entry(data))
        except FormatError:
            yield "stopped"
            return
        yield digest.update()


if __name__ == "__main__":
    if sys.argv[1:] == ["--source"]:
        print(sys.modules[Machine.__module__].__file__)
        sys.exit()
    gc.freeze()
    gc.set_threshold(20_000)
    for log in sys.stdin.buffer.read().split(b"\n\n"):
        print(*digests(map(b64decode, log.splitlines())))
