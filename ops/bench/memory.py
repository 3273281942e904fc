"""Break down the memory of finished tasks: bytes per task in each structure of a standalone state machine.

    python -m ops.bench.memory [--tasks 20000]

`ops.bench.parts.finished` measures the total for a process, including Python's overhead.
"""

import argparse
import gc
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from types import BuiltinFunctionType, FunctionType
from typing import Any

import msgspec

from ops.bench.parts import finished
from ops.bench.replica import Replica
from runstate_api.cli.core.table import table
from runstate_statemachine.machine import Machine
from runstate_statemachine.store.tables import Rows

ALLOCATED = 16  # allocation granularity in bytes


class Sizes:
    """Object sizes in bytes, by owner. A shared object counts for the first owner that is added."""

    def __init__(self) -> None:
        self.bytes: Counter[str] = Counter()
        self._seen: set[int] = set()

    def add(self, owner: str, things: Iterable[Any]) -> None:
        """Add the objects and everything that they reference to the owner's total."""
        left = list(things)
        while left:
            one = left.pop()
            if id(one) in self._seen or one is None or isinstance(one, (bool, type, FunctionType, BuiltinFunctionType)):
                continue
            self._seen.add(id(one))
            self.bytes[owner] += -(-sys.getsizeof(one) // ALLOCATED) * ALLOCATED
            if isinstance(one, msgspec.Struct):
                left.extend(getattr(one, field) for field in one.__struct_fields__)
            elif isinstance(one, dict):  # the collector omits the keys of a dict if all are strings
                left.extend(dict.keys(one))
                left.extend(dict.values(one))
            else:
                left.extend(gc.get_referents(one))


def structures(machine: Machine) -> Counter[str]:
    """Return the bytes in each structure of the store: records first, then derived indexes."""
    sizes = Sizes()
    for rows in machine.store._rows.values():
        _add_table(sizes, rows)
    for clock, items in machine.store.due.items():
        sizes.add(f"due items of the {clock} clock", (items._slots, items._heap))
    return sizes.bytes


def _add_table(sizes: Sizes, rows: Rows[Any]) -> None:
    name = rows.table.name
    for record in dict.values(rows._records):
        if isinstance(record, bytes):
            sizes.add(f"{name}, packed", (record,))
        else:
            for field in record.__struct_fields__:
                sizes.add(f"{name}, {field}", (getattr(record, field),))
            sizes.add(f"{name}, fields", (record,))
    sizes.add(f"{name}, keys", (rows._records,))
    for number, index in enumerate(rows._index_list):
        kept = [part for part in vars(index).values() if isinstance(part, dict)]
        sizes.add(f"{name}, index {number}: {type(index).__name__}", kept)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="ops.bench.memory", description="Break down the memory of finished tasks.")
    parser.add_argument("--tasks", type=int, default=20_000, help="number of finished tasks")
    given = parser.parse_args(arguments)
    replica = Replica(eventCount=1)
    finished.worker(replica)(given.tasks)
    found = structures(replica.machine)
    rows = [(owner, f"{size / given.tasks:,.0f}") for owner, size in found.most_common() if size >= given.tasks]
    print(table(("STRUCTURE", "BYTES A TASK"), [*rows, ("all", f"{found.total() / given.tasks:,.0f}")]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
