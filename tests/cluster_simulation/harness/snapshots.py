"""Snapshots on a simulated disk, and the thread that writes them, in virtual time.

A committed transaction survives a crash. Of a partially received snapshot, only its directory and the flushed data
survive. The thread runs jobs in order, each takes some time, and none runs while the process is paused or dead.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from runstate_cluster.runtime.fatal import Fatal, guarded
from runstate_cluster.runtime.interfaces import SnapshotReader, SnapshotTransaction
from runstate_cluster.storage.snapshot_format import FIRST_NAME, META_KEY, SnapshotError
from tests.cluster_simulation.harness.disk import Disk
from tests.cluster_simulation.harness.virtual_loop import NodeEnded

T = TypeVar("T")

Records = dict[bytes, bytes]


class SimulatedSnapshotStore:
    """Implements `SnapshotStore` on a `Disk`. A restart opens a new instance."""

    def __init__(self, disk: Disk) -> None:
        self.disk = disk

    def current(self) -> str | None:
        return self.disk.current_image

    def names(self) -> list[str]:
        return sorted(self.disk.images)

    def open(self, name: str, *, draft: bool = False) -> SimulatedFile:
        self.disk.images.setdefault(name, {})
        return SimulatedFile(self.disk, name, draft)

    def switch(self, name: str) -> None:
        with self.disk.step("switch"):
            self.disk.current_image = name

    def remove(self, name: str) -> None:
        assert name != self.disk.current_image
        with self.disk.step("remove"):
            del self.disk.images[name]
            self.disk.drafts.pop(name, None)


class SimulatedFile:
    def __init__(self, disk: Disk, name: str, draft: bool) -> None:
        self._disk = disk
        self._name = name
        self._draft = draft
        self._records: Records = dict(disk.images[name])
        self._closed = False

    @contextmanager
    def transaction(self) -> Iterator[SnapshotTransaction]:
        assert not self._closed
        transaction = _Transaction(self._records)
        yield transaction
        if self._draft:
            self._records = self._disk.drafts[self._name] = transaction.records
            return
        with self._disk.step("image"):
            self._records = transaction.records
            self._disk.images[self._name] = self._records

    def reader(self) -> SnapshotReader:
        assert not self._closed
        return _Reader(self._records)

    def flush(self) -> None:
        with self._disk.step("flush"):
            self._disk.images[self._name] = self._records
            self._disk.drafts.pop(self._name, None)

    def release_pages(self) -> None:
        pass

    def close(self) -> None:
        self._closed = True


class _Transaction:
    def __init__(self, records: Records) -> None:
        self.records = dict(records)

    def get(self, key: bytes) -> bytes | None:
        return self.records.get(key)

    def replace(self, key: bytes, value: bytes) -> bytes | None:
        old = self.records.get(key)
        self.records[key] = value
        return old

    def pop(self, key: bytes) -> bytes | None:
        return self.records.pop(key, None)

    def delete(self, key: bytes) -> None:
        del self.records[key]


class _Reader:
    def __init__(self, records: Records) -> None:
        self._records = records
        self._closed = False

    def meta(self) -> bytes | None:
        return self._records.get(META_KEY)

    def get(self, key: bytes, start: int = 0, end: int | None = None) -> bytes | None:
        assert not self._closed
        value = self._records.get(key)
        return None if value is None else value[start:end]

    def after(self, name: bytes | None, max_bytes: int) -> list[tuple[bytes, bytes]]:
        assert not self._closed
        found = []
        for candidate in sorted(self._records):
            if candidate > (FIRST_NAME if name is None else name):
                found.append((candidate, self._records[candidate]))
                max_bytes -= len(candidate) + len(self._records[candidate])
                if max_bytes <= 0:
                    break
        return found

    def close(self) -> None:
        self._closed = True


class SimulatedThread:
    """Implements `Worker` in virtual time.

    Args:
        takes_s: The shortest and longest duration of a job.
        when_awake: Calls its argument now, or when the paused process resumes.
    """

    def __init__(
        self,
        end: Fatal,
        rng: random.Random,
        takes_s: tuple[float, float] = (0.0, 0.0),
        when_awake: Callable[[Callable[[], None]], None] = lambda act: act(),
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._end = end
        self._rng = rng
        self._takes_s = takes_s
        self._when_awake = when_awake
        self._jobs: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()
        self._done = False  # the first job has run, but its result is not delivered yet
        self._dead = False

    def submit(self, job: Callable[[], T], done: Callable[[T], None] = lambda _: None) -> None:
        if not self._dead:
            self._jobs.append((job, done))
            if len(self._jobs) == 1:
                self._later()

    def _later(self) -> None:
        self._loop.call_later(self._rng.uniform(*self._takes_s), self._when_awake, self._work)

    def _work(self) -> None:
        if self._dead:
            return
        job, done = self._jobs[0]
        try:
            result = job()
        except NodeEnded:
            return
        except BaseException as error:
            guarded(self._end, "the snapshot thread", _raised(error))()
            return
        self._done = True
        told_in = self._rng.uniform(*self._takes_s) / 4
        self._loop.call_later(told_in, self._when_awake, lambda: self._told(done, result))

    def _told(self, done: Callable[[Any], None], result: Any) -> None:
        if not self._dead:
            self._jobs.popleft()
            self._done = False
            if self._jobs:
                self._later()
            guarded(self._end, "handling a result of the snapshot thread", done)(result)

    async def run(self, job: Callable[[], T]) -> T:
        future: asyncio.Future[T] = self._loop.create_future()

        def tried() -> Callable[[], None]:
            try:
                result = job()
            except (SnapshotError, OSError) as error:
                raised = error
                return lambda: future.set_exception(raised)
            return lambda: future.set_result(result)

        self.submit(tried, lambda tell: None if future.done() else tell())
        return await future

    @property
    def idle(self) -> bool:
        return not self._jobs

    def check_hang(self, passed_s: float) -> None:
        pass

    def close(self) -> None:
        """Run the queued jobs immediately and stop. A failing job stops the thread without a report."""
        if self._jobs and self._done:
            self._jobs.popleft()
        while self._jobs and not self._dead:
            job, _ = self._jobs.popleft()
            try:
                job()
            except NodeEnded:
                raise
            except BaseException:
                break
        self._dead = True

    def kill(self) -> None:
        """Stop the thread because its process has died."""
        self._dead = True
        self._jobs.clear()


def _raised(error: BaseException) -> Callable[[], None]:
    def throw() -> None:
        raise error

    return throw
