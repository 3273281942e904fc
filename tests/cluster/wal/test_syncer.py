"""Background WAL syncs: what is durable and allowed before, during and after the fsync."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

import pytest

from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.fatal import SyncWatchdog
from runstate_cluster.wal.log import Wal, WalError, WalIdentity
from runstate_cluster.wal.store import AFTER_COMMIT, BEFORE_COMMIT
from runstate_cluster.wal.syncer import FLUSH, WalSyncer
from tests.cluster.support.loops import LOOPS, LoopFactory, run

IDENTITY = WalIdentity("cluster-a", "n1", 4711)
SEGMENT_BYTES = 64 << 10


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[Wal]:
    made = Wal.create(str(tmp_path / "journal"), IDENTITY, b"genesis", segment_bytes=SEGMENT_BYTES)
    made.setCurrentTerm(2, "n1")
    made.sync()
    yield made
    made.close()


def add(journal: Wal, count: int, size: int = 20) -> None:
    for index in range(journal.last_index + 1, journal.last_index + 1 + count):
        journal.add(b"%d " % index + b"x" * size, index, 2)


def begin(journal: Wal) -> int:
    file = journal.begin_sync()
    assert file is not None
    return file


def reopened(journal: Wal) -> Wal:
    journal.close()
    return Wal(journal.path, segment_bytes=SEGMENT_BYTES)


def test_nothing_is_durable_until_the_sync_ends(journal: Wal) -> None:
    add(journal, 3)
    journal.setCurrentTerm(3, "n2")
    file = begin(journal)
    assert (journal.durable_index, journal.durable_term, journal.durable_vote) == (1, 2, "n1")
    assert journal.dirty
    os.fdatasync(file)
    journal.end_sync(None)
    assert (journal.durable_index, journal.durable_term, journal.durable_vote) == (4, 3, "n2")
    assert not journal.dirty
    found = reopened(journal)
    assert (found.last_index, found.getCurrentTerm(), found.getVotedForNodeId()) == (4, 3, "n2")
    found.close()


def test_entries_are_readable_during_a_sync(journal: Wal) -> None:
    for _ in range(20):
        add(journal, 5)
        os.fdatasync(begin(journal))
        assert journal.entries(journal.last_index, 1)[0][1] == journal.last_index
        journal.end_sync(None)
        add(journal, 2)
        journal.sync()
    entries = journal.entries(1, 1000)
    found = reopened(journal)
    assert found.entries(1, 1000) == entries
    assert len(entries) == 1 + 20 * 7
    found.close()


CHANGES: dict[str, Callable[[Wal], object]] = {
    "add": lambda journal: add(journal, 1),
    "truncate": lambda journal: journal.deleteEntriesFrom(2),
    "clear": lambda journal: journal.clear(),
    "term": lambda journal: journal.setCurrentTerm(3, None),
    "mark": lambda journal: journal.set_mark(None),
    "sync": lambda journal: journal.sync(),
    "begin": lambda journal: journal.begin_sync(),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_only_compaction_is_allowed_during_a_sync(journal: Wal, change: Callable[[Wal], object]) -> None:
    add(journal, 3)
    begin(journal)
    with pytest.raises(WalError, match="while a sync is in progress"):
        change(journal)
    journal.end_sync(None)
    assert journal.durable_index == 4


def test_compaction_during_a_sync_waits_for_the_next_sync(journal: Wal) -> None:
    add(journal, 9)
    journal.sync()
    add(journal, 1)
    begin(journal)
    journal.deleteEntriesTo(5)
    journal.end_sync(None)
    assert journal.dirty
    assert (journal.first_index, journal.durable_index) == (6, 11)
    journal.sync()
    assert not journal.dirty
    found = reopened(journal)
    assert (found.first_index, found.last_index) == (6, 11)
    found.close()


def test_crash_during_a_sync_is_atomic(journal: Wal) -> None:
    """Data already written to the kernel survives a process crash, although nothing relies on that."""
    add(journal, 3)
    begin(journal)
    found = reopened(journal)
    assert found.last_index in (1, 4)
    add(found, 1)
    found.sync()
    found.close()


def test_segment_rollover_falls_back_to_a_foreground_sync(journal: Wal) -> None:
    """At the end of a segment, the WAL starts the next one and writes an end marker to the previous one."""
    refused = 0
    for _ in range(40):
        add(journal, 1, size=5_000)
        file = journal.begin_sync()
        if file is None:
            refused += 1
            assert journal.dirty
            journal.sync()
        else:
            os.fdatasync(file)
            journal.end_sync(None)
        assert journal.durable_index == journal.last_index
    assert 2 <= refused <= 10
    entries = journal.entries(1, 100)
    found = reopened(journal)
    assert found.entries(1, 100) == entries
    found.close()


def test_begin_sync_does_nothing_without_changes(journal: Wal) -> None:
    assert journal.begin_sync() is None
    assert not journal.dirty


def test_every_call_fails_after_a_failed_sync(journal: Wal) -> None:
    add(journal, 3)
    begin(journal)
    with pytest.raises(WalError, match=r"Input/output error.*No unsynced write was acknowledged"):
        journal.end_sync(OSError(errno.EIO, os.strerror(errno.EIO)))
    for use in (lambda: journal.durable_index, journal.sync, lambda: journal.entries(1, 1)):
        with pytest.raises(WalError, match="Input/output error"):
            use()


class Ended(BaseException):
    pass


def end(reason: str, error: BaseException | None = None) -> NoReturn:
    raise Ended(reason) from error


@pytest.mark.parametrize("loop", LOOPS)
def test_event_loop_runs_during_a_background_sync(
    loop: LoopFactory, journal: Wal, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        watch, thread = SyncWatchdog(end), DiskThread(end, "journal")
        syncs = WalSyncer(journal, watch, thread)
        assert not syncs.begin(lambda seconds: None), "there is nothing to flush"
        go_on = asyncio.Event()
        released = asyncio.get_running_loop().create_future()
        flush, main = os.fdatasync, asyncio.get_running_loop()

        def slow(file: int) -> None:
            asyncio.run_coroutine_threadsafe(go_on.wait(), main).result()
            flush(file)

        monkeypatch.setattr(os, "fdatasync", slow)
        add(journal, 3)
        assert syncs.begin(released.set_result)
        for _ in range(20):  # the event loop keeps running during the sync
            await asyncio.sleep(0)
        assert not released.done()
        assert journal.durable_index == 1
        go_on.set()
        assert await released > 0
        assert journal.durable_index == 4
        syncs.close()

    run(loop, scenario())


@pytest.mark.parametrize("loop", LOOPS)
def test_failed_sync_stops_the_node(loop: LoopFactory, journal: Wal, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        ended = asyncio.get_running_loop().create_future()

        def note(reason: str, error: BaseException | None = None) -> NoReturn:
            ended.set_result(reason)
            raise Ended(reason)

        def broken(file: int) -> None:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

        told: list[float] = []
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)
        syncs = WalSyncer(journal, SyncWatchdog(note), DiskThread(note, "journal"))
        add(journal, 3)
        monkeypatch.setattr(os, "fdatasync", broken)
        assert syncs.begin(told.append)
        assert re.search(r"failed to write the WAL in .*: \[Errno 5\] Input/output error", await ended)
        assert told == []
        syncs.close()

    run(loop, scenario())


@pytest.mark.parametrize("point", [BEFORE_COMMIT, FLUSH, AFTER_COMMIT])
def test_watchdog_detects_a_hang_at_every_step(tmp_path: Path, point: str) -> None:
    """The disk hangs in the write (which may read first), in the fsync, or while removing segments afterwards."""

    async def scenario() -> None:
        points, hangs = Failpoints(), threading.Event()
        journal = Wal.create(str(tmp_path / "journal"), IDENTITY, b"genesis", failpoints=points)
        watch = SyncWatchdog(lambda reason, error=None: hangs.set() or end(reason), hangs_s=0.05, look_s=0.01)
        watch._thread = threading.Thread(target=lambda: _quietly(watch), daemon=True)
        watch.start()
        syncs = WalSyncer(journal, watch, DiskThread(end, "journal"), points)
        points.arm(point, lambda _: hangs.wait(10))
        journal.setCurrentTerm(2, "n1")
        done = asyncio.Event()
        assert syncs.begin(lambda seconds: done.set())
        await done.wait()
        assert hangs.is_set(), "the hang was not detected"
        syncs.close()
        journal.close()

    asyncio.run(scenario())


def _quietly(watch: SyncWatchdog) -> None:
    with contextlib.suppress(Ended):
        watch._watch()


def test_stalled_event_loop_is_not_a_hung_disk(journal: Wal) -> None:
    async def scenario() -> None:
        watch = SyncWatchdog(end, hangs_s=0.05, look_s=0.01)
        syncs = WalSyncer(journal, watch, DiskThread(end, "journal"))
        add(journal, 3)
        took, began = asyncio.get_running_loop().create_future(), time.perf_counter()
        assert syncs.begin(took.set_result)
        syncs.wait()
        before_the_stall = time.perf_counter() - began
        watch.start()  # only now, because a real sync can be slower than its limit
        assert journal.durable_index == 1, "the event loop has not been notified yet"
        watch._thread.join(0.3)  # blocks the event loop
        assert watch._thread.is_alive()
        watch.stop()
        assert await took <= before_the_stall
        assert journal.durable_index == 4
        syncs.close()

    asyncio.run(scenario())


def test_close_waits_for_the_sync(journal: Wal) -> None:
    async def scenario() -> None:
        points, told = Failpoints(), list[float]()
        syncs = WalSyncer(journal, SyncWatchdog(end), DiskThread(end, "journal"), points)
        began, go_on = threading.Event(), threading.Event()

        def slow(_: str) -> None:
            began.set()
            go_on.wait(10)

        points.arm(FLUSH, slow)
        add(journal, 3)
        assert syncs.begin(told.append)
        assert began.wait(10)
        threading.Timer(0.05, go_on.set).start()
        syncs.close()
        assert go_on.is_set()
        found = reopened(journal)
        assert found.last_index == 4
        found.close()
        await asyncio.sleep(0)
        assert told == []

    asyncio.run(scenario())
