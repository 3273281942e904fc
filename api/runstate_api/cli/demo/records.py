"""The log that each worker keeps of its own calls: one JSON line per record, independent of the cluster.

Times are readings of `time.monotonic()`, which all processes on a machine share.
"""

from decimal import Decimal
from pathlib import Path

import msgspec

SUFFIX = ".jsonl"


class Grant(msgspec.Struct, frozen=True, tag=True):
    """The rate limit admitted a call. The cluster granted it at some time between the two readings."""

    requested_at: float
    received_at: float


class CallStarted(msgspec.Struct, frozen=True, tag=True):
    """A model call began, so the worker holds a budget reservation.

    call: its position in the job, from 1. stuck: it will never return.
    """

    worker: str
    job: int
    call: int
    stuck: bool = False


class CallFinished(msgspec.Struct, frozen=True, tag=True):
    """A model call returned this answer at this cost."""

    job: int
    answer: str
    usd: Decimal


Record = Grant | CallStarted | CallFinished

_DECODER: msgspec.json.Decoder[Record] = msgspec.json.Decoder(Record)


def append_record(path: Path, record: Record) -> None:
    """Append a record. Once this returns, the record survives a SIGKILL of the process."""
    with path.open("ab") as file:
        file.write(msgspec.json.encode(record) + b"\n")


def read_records(directory: Path) -> list[Record]:
    """Read the records of all workers, except for a last line that is still being written."""
    paths = sorted(directory.glob(f"*{SUFFIX}"))
    return [_DECODER.decode(line) for path in paths for line in path.read_bytes().split(b"\n")[:-1]]
