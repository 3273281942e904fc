"""Backups that a node takes by itself, into a directory in which it keeps the newest ones.

The directory itself says when the last one was taken and by whom. So nodes that share one (on a network file system)
share the work: whoever comes first writes, the others see it. The followers come first, in the order of their ids, the
leader last and a minute apart each; so one node writes, and when it is gone the next one does. Nodes with directories
of their own keep a copy each. Other clusters may share it too, also the one that this one was restored from: each file
names its cluster, and those of another one are neither counted nor deleted.

A backup has its name only once all of it is on the disk, and then the oldest go. Where there is no room for it, those
that it will push out go before, but never the last one: so a disk that these backups fill does not end them, and
whatever becomes of the new one, all the others that are to be kept are there. Whatever goes wrong is logged and tried
again; a directory that hangs or is full never touches what the node does.
"""

import asyncio
import logging
import os
import re
import threading
import time
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Protocol, TypeVar

from runstate_cluster.backup.create import STALLED_S
from runstate_cluster.backup.format import BackupError
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.raft.proposer import Unavailable
from runstate_cluster.replica.status import NodeStatus
from runstate_cluster.runtime.filesystem import free_bytes, sync_directory
from runstate_cluster.runtime.metrics import Metrics

T = TypeVar("T")

CHECK_INTERVAL_S = 10.0
RETRY_S = 60.0  # after one that failed
STAGGER_S = 60.0  # between the moments at which two nodes would begin
READ_INDEX_TIMEOUT_S = 8.0  # for the node to have what the cluster has
_BACKUP, _UNFINISHED = ".backup", ".unfinished"
_NAME = re.compile(rf"runstate-(\d{{8}}T\d{{6}}Z)-([A-Za-z0-9_-]+)-([0-9a-f]{{8}})({_BACKUP}|{_UNFINISHED})")
_TIME = "%Y%m%dT%H%M%SZ"

log = logging.getLogger("cluster.scheduled_backups")


class BackupSource(Protocol):
    """What is backed up."""

    @property
    def config(self) -> NodeConfig: ...
    @property
    def metrics(self) -> Metrics: ...
    @property
    def cluster_id(self) -> str: ...
    @property
    def ready(self) -> bool: ...
    def status(self) -> NodeStatus: ...
    async def backup(self, deadline: float) -> AsyncGenerator[bytes, None]: ...


class BackupScheduler:
    """replica: of a node whose configuration names a `backup_directory`. now: Unix seconds."""

    def __init__(self, replica: BackupSource, now: Callable[[], float] = time.time) -> None:
        config = replica.config
        assert config.backup_directory is not None
        self._replica = replica
        self._now = now
        self._folder = config.backup_directory
        self._every_s = config.backup_minutes * 60
        self._kept = config.backups_kept
        self._low_bytes = config.disk_low_mib << 20
        self._node_id = config.id
        self._members = list(config.peers)
        self._first_check_s = 0.0  # when it looked first
        self._thread: threading.Thread | None = None
        replica.metrics.backup_every_seconds = self._every_s

    async def run(self) -> None:
        """Until it is cancelled."""
        while True:
            pause_s = CHECK_INTERVAL_S
            try:
                await self.back_up_if_due()
            except (BackupError, Unavailable, OSError) as error:  # TimeoutError is an OSError
                log.error("no backup could be written into %s: %s", self._folder, error or "it does not answer")
                pause_s = RETRY_S
            await asyncio.sleep(pause_s)

    async def back_up_if_due(self) -> None:
        """See how old the newest backup is, and take one if it is this node's turn. Raises what `run` logs."""
        newest_s, others_write = await self._in_thread(self._scan)
        self._replica.metrics.backup_seconds = newest_s
        leader_id = self._replica.status().leader_id
        place = sorted(self._members, key=lambda member: (member == leader_id, member)).index(self._node_id)
        # Where there was never one, everybody waits for its turn too, from its first look on.
        self._first_check_s = self._first_check_s or self._now()
        due_s = max(newest_s + self._every_s, self._first_check_s) + place * STAGGER_S
        if self._replica.ready and self._now() >= due_s and not others_write:
            await self._back_up()
            self._replica.metrics.backup_seconds = self._now()

    async def _back_up(self) -> None:
        at = datetime.fromtimestamp(self._now(), UTC).strftime(_TIME)
        path = self._folder / f"runstate-{at}-{self._node_id}-{self._cluster}{_BACKUP}"
        draft = path.with_suffix(_UNFINISHED)
        size = 0
        try:
            file = await self._in_thread(partial(self._create, draft))
            try:
                async with aclosing(
                    await self._replica.backup(asyncio.get_running_loop().time() + READ_INDEX_TIMEOUT_S)
                ) as parts:
                    async for part in parts:
                        await self._in_thread(partial(self._write, file, part))
                        size += len(part)
            finally:
                await self._in_thread(file.close)
            await self._in_thread(partial(self._publish, draft, path))
        finally:
            with suppress(OSError):
                await self._in_thread(partial(draft.unlink, missing_ok=True))
        log.info("the cluster is backed up in %s, %d bytes", path, size)

    # ------------------------------------------------------------------ in a thread, for the disk may hang

    async def _in_thread(self, job: Callable[[], T]) -> T:
        """Have a thread of its own do it. Raises what the job raises, and TimeoutError while one hangs."""
        if self._thread is not None and self._thread.is_alive():
            raise TimeoutError
        loop = asyncio.get_running_loop()
        done: asyncio.Future[T] = loop.create_future()

        def tell(settle: Callable[[Any], None], outcome: object) -> None:
            with suppress(RuntimeError):  # the loop has ended meanwhile
                loop.call_soon_threadsafe(lambda: None if done.done() else settle(outcome))

        def work() -> None:
            try:
                result = job()
            except Exception as error:
                tell(done.set_exception, error)
            else:
                tell(done.set_result, result)

        self._thread = threading.Thread(target=work, name="backup", daemon=True)
        self._thread.start()
        await asyncio.wait((done,), timeout=STALLED_S)
        if not done.done():
            raise TimeoutError
        self._thread = None
        return done.result()

    def _backups(self) -> list[tuple[float, Path]]:
        """(Unix seconds, file) of each backup that there is, the oldest first.

        One that says it was taken later than now is from a time when the clock was wrong. It counts as the oldest: else
        no other would be taken until then, or kept.
        """
        found, latest_s = [], self._now() + STAGGER_S
        for at_s, _, file in self._files(_BACKUP):
            found.append((at_s if at_s <= latest_s else 0.0, file))
        return sorted(found)

    def _files(self, kind: str) -> Iterator[tuple[float, str, Path]]:
        """(Unix seconds, node, file) of what this cluster has there."""
        for file in self._folder.iterdir():
            name = _NAME.fullmatch(file.name)
            if name and name[3] == self._cluster and name[4] == kind:
                at = datetime.strptime(name[1], _TIME).replace(tzinfo=UTC)
                yield at.timestamp(), name[2], file

    @property
    def _cluster(self) -> str:
        """As names of files have it."""
        return self._replica.cluster_id[:8]

    def _scan(self) -> tuple[float, bool]:
        """When the newest backup was taken, 0 for none, and whether another node is writing one."""
        newest_s = max((at_s for at_s, _ in self._backups()), default=0.0)
        drafts = [file for _, node_id, file in self._files(_UNFINISHED) if node_id != self._node_id]
        return newest_s, any(time.time() - file.stat().st_mtime < STAGGER_S for file in drafts)

    def _create(self, draft: Path) -> BinaryIO:
        for _, node_id, left in list(self._files(_UNFINISHED)):
            if node_id == self._node_id:  # by a life that was killed
                left.unlink(missing_ok=True)
        return os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb")

    def _write(self, file: BinaryIO, part: bytes) -> None:
        if free_bytes(self._folder) < self._low_bytes:
            self._free_space()
        file.write(part)

    def _free_space(self) -> None:
        """Let go of the oldest ones that go anyway once there is one more, as far as it takes. Raises BackupError."""
        for _, old in self._backups()[: -max(1, self._kept - 1)]:
            old.unlink(missing_ok=True)
            if free_bytes(self._folder) >= self._low_bytes:
                return
        raise BackupError(
            f"less than {self._low_bytes >> 20} MiB are free there (disk_low_mib), and none of the {self._kept} "
            "backups that are to be kept (backups_kept) may go for it"
        )

    def _publish(self, draft: Path, path: Path) -> None:
        """Make it durable, give it its name, and let go of the oldest ones."""
        with draft.open("rb") as file:
            os.fsync(file.fileno())
        draft.rename(path)
        sync_directory(self._folder)
        for _, old in self._backups()[: -self._kept]:
            old.unlink(missing_ok=True)
