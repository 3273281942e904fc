"""A state machine with a real snapshot file and writer, whose snapshot thread runs only when the test says so."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn, cast

from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.snapshotting.writer import SnapshotWriter
from runstate_cluster.storage.crash_recovery import SnapshotResources
from runstate_cluster.storage.segments.format import Head, read_heads
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.storage.snapshot_loader import load_snapshot
from runstate_cluster.storage.snapshot_settings import SnapshotSettings
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.once.state import DONE, Once
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import SUCCEEDED, UNSETTLED, Message, id_of
from runstate_statemachine.schema.log_entry import decode_entry, genesis_entry
from runstate_statemachine.store.locators import attach
from runstate_statemachine.store.snapshot import content_of
from runstate_statemachine.store.tables import Store
from tests.cluster.support.snapshots import OWNER
from tests.statemachine.support.state import derived, differences

WALL_MS = 1_700_000_000_000
_LEASE = Lease("token", 1, "worker", "worker-1", 30, 1, 30_001, WALL_MS)


def task(number: int, state: str = SUCCEEDED, result: bytes = b'"done"', runs: int = 3) -> Message:
    ended_at_ms = None if state in UNSETTLED else WALL_MS
    return Message(
        id=id_of(number),
        space="spc_1",
        mailbox_id="mbx_1",
        path=("scp_root", f"scp_{number % runs}"),
        number=number,
        task=True,
        key=f"task-{number}",
        priority=0,
        ready_ms=1,
        inbox=False,
        state=state,
        payload=b'"input"',
        created_at_ms=WALL_MS,
        lease=_LEASE,
        outcome=result,
        ended_at_ms=ended_at_ms,
        forget_at_ms=ended_at_ms and ended_at_ms + 10_000 * (1 + number // 50),
    )


def once(number: int, state: str = DONE, result: bytes = b'"done"') -> Once:
    key = f"key-{number}" + "k" * (400 if number % 7 == 0 else 0)  # a long key is hashed in the record's name
    return Once(f"spc_{number % 2}", f"scp_{number % 3}", key, state, _LEASE, 0, 0, True, 0, result, None, 1, None)


def new_machine(level: int = 2) -> Machine:
    machine = Machine()
    machine.freeze()
    machine.apply(1, decode_entry(genesis_entry("cls_test", {"n1": 101}, WALL_MS, bytes(16), level)))
    return machine


def in_segments(store: Store) -> int:
    """Count the records for which the store has only a locator."""
    return sum(type(stored) is int for rows in store._rows.values() for stored in dict.values(rows._records))


def assert_equal(store: Store, expected: Store) -> None:
    assert store.dump() == expected.dump()
    assert differences(derived(store), derived(expected)) == {}


class Stopped(BaseException):
    """The node would have exited."""


def _stop(reason: str, error: BaseException | None = None) -> NoReturn:
    raise Stopped(reason)


class SteppedThread:
    """A `Worker` for which running a job and delivering its result are separate steps."""

    def __init__(self) -> None:
        self.steps: deque[Callable[[], object]] = deque()

    def submit(self, job: Callable[[], Any], done: Callable[[Any], None] = lambda _: None) -> None:
        result: list[Any] = []
        self.steps += [lambda: result.append(job()), lambda: done(*result)]

    async def run(self, job: Callable[[], Any]) -> Any:
        self.drain()
        return job()

    def drain(self) -> None:
        while self.steps:
            self.steps.popleft()()


class SegmentedNode:
    """The storage side of a node. It starts from the snapshot in `path`, or with `machine` if there is none."""

    def __init__(self, path: Path, machine: Machine | None = None, reorganize_bytes: int = 64 << 10) -> None:
        self.file_path = path / "image-1" / "data.mdb"
        self.machine = machine or new_machine()
        self.has_room = True
        self.points, self.metrics, self.thread = Failpoints(), Metrics(), SteppedThread()
        limits = SnapshotSettings(reorganize_bytes=reorganize_bytes)
        self._resources = SnapshotResources(
            SnapshotDirectory(path), cast(Any, self.thread), OWNER, limits, has_room=lambda: self.has_room
        )
        self._now = 0.0
        self._start()

    def _start(self) -> None:
        self.file = self._resources.folder.open("image-1", draft=True)  # no test here loses power
        try:
            self.snapshot = Snapshot("image-1", self.file, OWNER, self.points)
            if self.snapshot.meta is None:
                attach(self.machine.store, self.snapshot.source.read)
            else:
                meta, store = asyncio.run(load_snapshot(self.snapshot, self._resources.worker))
                self.machine.restore(meta.values, store)
                self.machine.freeze()
        except BaseException:
            self.thread.drain()
            self.file.close()
            raise
        self._state = SimpleNamespace(applied_index=0, term_at=lambda _: 1)
        context = SimpleNamespace(
            state=self._state,
            machine=self.machine,
            clocks=SimpleNamespace(monotonic=lambda: self._now),
            metrics=self.metrics,
            fatal=_stop,
            schedule=lambda: None,
        )
        self.writer = SnapshotWriter(
            cast(Any, context), self.snapshot, self._resources, frozen=lambda _: None, written=lambda *_: None
        )

    def restart(self) -> None:
        """Crash, and start from what the file holds."""
        self.close()
        self.machine = Machine()
        self._start()

    def close(self) -> None:
        self.thread.steps.clear()
        self.snapshot.close()

    def change(self, put: Iterable[Message] = (), delete: Iterable[int] = ()) -> None:
        """Put and delete tasks, as one entry."""
        rows = self.machine.store.rows(MESSAGES)
        for record in put:
            rows.put(record)
        for number in delete:
            rows.delete(id_of(number))
        self.machine.store.commit()
        self.machine.index += 1

    def step(self) -> None:
        """Run the pending job, deliver its result, or let the writer start the next one."""
        if self.thread.steps:
            self.thread.steps.popleft()()
        else:
            self._now += 1.0
            self._state.applied_index = self.machine.index
            self.writer.write_if_due(self._now)

    def write(self) -> None:
        """Complete one transaction: a write if anything has changed, otherwise a step of reorganization."""
        self.thread.drain()
        self.step()
        self.thread.drain()

    def settle(self) -> None:
        """Write and reorganize until nothing is left to do, and check the snapshot's digest."""
        self.write()
        while self.writer._queue or self.snapshot.index < self.machine.index or self.snapshot.has_backlog:
            self.write()
        content, meta = content_of(self.machine.store), self.snapshot.meta
        assert meta is not None
        assert (meta.content, meta.records) == (content.digest, content.records)

    def heads(self) -> list[Head]:
        with closing(self.file.reader()) as reader:
            return list(read_heads(reader))
