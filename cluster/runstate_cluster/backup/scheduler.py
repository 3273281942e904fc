"""Scheduled backups: a node writes backups to `backup_directory` and keeps the newest ones.

File names record when each backup was taken, and by which node and cluster. Nodes that share a directory therefore need
no other coordination. They become due a minute apart, followers in ID order and the leader last, so one node writes and
the next takes over if it is down. Nodes with separate directories each keep their own backups. Files of other clusters,
including the one that this cluster was restored from, are neither counted nor deleted.

A backup gets its final name only once it is durable, and then the oldest ones are deleted. If space is short, the
backups that it would displace are deleted first, but never the last remaining one. Backups thus continue on a disk that
they have filled, and a failed backup loses none of the others that should be kept.

Failures are logged and retried. A full or unresponsive backup directory does not affect the node.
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
from runstate_cluster.backup.filter import BackupFilter
from runstate_cluster.backup.format import BackupError
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.raft.proposer import Unavailable
from runstate_cluster.replica.status import NodeStatus
from runstate_cluster.runtime.filesystem import free_bytes, sync_directory, sync_file
from runstate_cluster.runtime.metrics import Metrics

T = TypeVar("T")

CHECK_INTERVAL_S = 10.0
RETRY_S = 60.0  # after a failed backup
STAGGER_S = 60.0  # between the times at which two nodes become due
READ_INDEX_TIMEOUT_S = 8.0  # for the node to catch up with the leader
_BACKUP, _UNFINISHED = ".backup", ".unfinished"
_NAME = re.compile(rf"runstate-(\d{{8}}T\d{{6}}Z)-([A-Za-z0-9_-]+)-([0-9a-f]{{8}})({_BACKUP}|{_UNFINISHED})")
_TIME = "%Y%m%dT%H%M%SZ"

log = logging.getLogger("cluster.scheduled_backups")


class BackupSource(Protocol):
    """The part of a replica that the scheduler uses."""

    @property
    def config(self) -> NodeConfig: ...
    @property
    def metrics(self) -> Metrics: ...
    @property
    def cluster_id(self) -> str: ...
    @property
    def ready(self) -> bool: ...
    def status(self) -> NodeStatus: ...
    async def backup(self, deadline: float) -> AsyncGenerator[bytes]: ...


class BackupScheduler:
    """Takes scheduled backups of a replica that has a `backup_directory`. `now` returns Unix seconds."""

    def __init__(self, replica: BackupSource, now: Callable[[], float] = time.time) -> None:
        config = replica.config
        assert config.backup_directory is not None
        self._replica = replica
        self._now = now
        self._folder = config.backup_directory
        self._every_s = config.backup_minutes * 60
        self._kept = config.backups_kept
        self._filter_command = config.backup_filter
        self._low_bytes = config.disk_low_mib << 20
        self._node_id = config.id
        self._first_check_s = 0.0
        self._thread: threading.Thread | None = None
        replica.metrics.backup_every_seconds = self._every_s

    async def run(self) -> None:
        """Take backups until cancelled."""
        while True:
            pause_s = CHECK_INTERVAL_S
            try:
                await self.back_up_if_due()
            except (BackupError, Unavailable, OSError) as error:  # TimeoutError is an OSError
                log.error("failed to write a backup to %s: %s", self._folder, str(error) or "timed out")
                pause_s = RETRY_S
            await asyncio.sleep(pause_s)

    async def back_up_if_due(self) -> None:
        """Take a backup if this node is due. Raises BackupError, Unavailable or OSError."""
        newest_s, others_write = await self._in_thread(self._scan)
        self._replica.metrics.backup_seconds = newest_s
        status = self._replica.status()
        members = {self._node_id, *(member.id for member in status.members)}
        rank = sorted(members, key=lambda member: (member == status.leader_id, member)).index(self._node_id)
        # If there is no backup yet, the stagger counts from this node's first check.
        self._first_check_s = self._first_check_s or self._now()
        due_s = max(newest_s + self._every_s, self._first_check_s) + rank * STAGGER_S
        if self._replica.ready and self._now() >= due_s and not others_write:
            await self._back_up()
            self._replica.metrics.backup_seconds = self._now()

    async def _back_up(self) -> None:
        at = datetime.fromtimestamp(self._now(), UTC).strftime(_TIME)
        path = self._folder / f"runstate-{at}-{self._node_id}-{self._cluster}{_BACKUP}"
        unfinished = path.with_suffix(_UNFINISHED)
        try:
            file = await self._in_thread(partial(self._create, unfinished))
            try:
                if self._filter_command is None:
                    await self._copy(file.write)
                else:
                    await self._copy_through_filter(self._filter_command, file)
            finally:
                await self._in_thread(file.close)
            size = await self._in_thread(partial(self._publish, unfinished, path))
        finally:
            with suppress(OSError):
                await self._in_thread(partial(unfinished.unlink, missing_ok=True))
        log.info("wrote the backup %s (%d bytes)", path, size)

    async def _copy(self, write: Callable[[bytes], object]) -> None:
        deadline = asyncio.get_running_loop().time() + READ_INDEX_TIMEOUT_S
        async with aclosing(await self._replica.backup(deadline)) as parts:
            async for part in parts:
                await self._in_thread(partial(self._write, write, part))

    async def _copy_through_filter(self, command: str, file: BinaryIO) -> None:
        process = await self._in_thread(partial(BackupFilter, command, file))
        try:
            await self._copy(process.write)
            await self._in_thread(process.finish)
        finally:
            await self._in_thread(process.close)

    # ------------------------------------------------------------------ in a thread, because the disk may hang

    async def _in_thread(self, job: Callable[[], T]) -> T:
        """Run `job` in a new thread. Raises the job's exception, or TimeoutError if it or an earlier job hangs."""
        if self._thread is not None and self._thread.is_alive():
            raise TimeoutError
        loop = asyncio.get_running_loop()
        done: asyncio.Future[T] = loop.create_future()

        def post(settle: Callable[[Any], None], outcome: object) -> None:
            with suppress(RuntimeError):  # the loop has closed
                loop.call_soon_threadsafe(lambda: None if done.done() else settle(outcome))

        def work() -> None:
            try:
                result = job()
            except Exception as error:
                post(done.set_exception, error)
            else:
                post(done.set_result, result)

        self._thread = threading.Thread(target=work, name="backup", daemon=True)
        self._thread.start()
        await asyncio.wait((done,), timeout=STALLED_S)
        if not done.done():
            raise TimeoutError
        self._thread = None
        return done.result()

    def _backups(self) -> list[tuple[float, Path]]:
        """Return (Unix seconds, file) for each backup, oldest first.

        A backup dated in the future was taken with a wrong clock. It counts as the oldest, because otherwise no backup
        would be taken or kept until that date.
        """
        found, latest_s = [], self._now() + STAGGER_S
        for at_s, _, file in self._files(_BACKUP):
            found.append((at_s if at_s <= latest_s else 0.0, file))
        return sorted(found)

    def _files(self, kind: str) -> Iterator[tuple[float, str, Path]]:
        """Yield (Unix seconds, node ID, file) for this cluster's files with the suffix `kind`."""
        for file in self._folder.iterdir():
            name = _NAME.fullmatch(file.name)
            if name and name[3] == self._cluster and name[4] == kind:
                at = datetime.strptime(name[1], _TIME).replace(tzinfo=UTC)
                yield at.timestamp(), name[2], file

    @property
    def _cluster(self) -> str:
        """The prefix of the cluster ID that file names use."""
        return self._replica.cluster_id[:8]

    def _scan(self) -> tuple[float, bool]:
        """Return the time of the newest backup (0 if there is none) and whether another node is writing one."""
        newest_s = max((at_s for at_s, _ in self._backups()), default=0.0)
        unfinished = [file for _, node_id, file in self._files(_UNFINISHED) if node_id != self._node_id]
        return newest_s, any(time.time() - file.stat().st_mtime < STAGGER_S for file in unfinished)

    def _create(self, unfinished: Path) -> BinaryIO:
        for _, node_id, leftover in list(self._files(_UNFINISHED)):
            if node_id == self._node_id:  # left by a crash of this node
                leftover.unlink(missing_ok=True)
        return os.fdopen(os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb")

    def _write(self, write: Callable[[bytes], object], part: bytes) -> None:
        if free_bytes(self._folder) < self._low_bytes:
            self._free_space()
        write(part)

    def _free_space(self) -> None:
        """Delete backups that the new one would displace, until enough space is free. Raises BackupError otherwise."""
        for _, old in self._backups()[: -max(1, self._kept - 1)]:
            old.unlink(missing_ok=True)
            if free_bytes(self._folder) >= self._low_bytes:
                return
        raise BackupError(
            f"less than {self._low_bytes >> 20} MiB are free (disk_low_mib), and no more backups can be deleted "
            f"(backups_kept = {self._kept}); enlarge the disk or lower backups_kept"
        )

    def _publish(self, unfinished: Path, path: Path) -> int:
        """Sync the backup, rename it to its final name and delete the oldest backups. Return its size in bytes."""
        size = unfinished.stat().st_size
        with unfinished.open("rb") as file:
            sync_file(file.fileno())
        unfinished.rename(path)
        sync_directory(self._folder)
        for _, old in self._backups()[: -self._kept]:
            old.unlink(missing_ok=True)
        return size
