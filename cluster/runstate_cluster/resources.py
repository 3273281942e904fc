"""What a running node stands on: its data directory, journal, images and connections, opened in the right order.

The directory is locked before anything in it is read and given up only after the journal is closed. A node whose
cluster was not begun yet waits here for its genesis.
"""

import os
from dataclasses import dataclass

from runstate_cluster.bootstrap.genesis import await_genesis
from runstate_cluster.bootstrap.protocol import BootstrapResponder
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.replica.disk_monitor import DiskThresholds, LocalDisk, prepare_disk
from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.fatal import Fatal, SyncWatchdog, fatal
from runstate_cluster.runtime.version import release
from runstate_cluster.storage.crash_recovery import SnapshotResources
from runstate_cluster.storage.data_directory import SNAPSHOT_FOLDER, DataDirectory, open_data_directory
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.storage.snapshot_settings import SnapshotSettings
from runstate_cluster.tls.reloader import certificates_of
from runstate_cluster.transport.handshake import PROTOCOL, PeerInfo
from runstate_cluster.transport.peers import PeerTransport
from runstate_cluster.transport.rollback_detection import BootHistory
from runstate_cluster.wal.log import FORMAT, Wal
from runstate_cluster.wal.syncer import WalSyncer
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL


@dataclass
class NodeResources:
    """Made by `open_ground`; closed once, last of all."""

    directory: DataDirectory
    disk: LocalDisk
    wal: Wal
    snapshots: SnapshotResources
    transport: PeerTransport
    sync_watchdog: SyncWatchdog
    syncer: WalSyncer

    @property
    def incarnation(self) -> int:
        return self.directory.incarnation

    async def close(self) -> None:
        await self.transport.close()
        self.syncer.close()  # watched to the end: the disk may hang
        self.sync_watchdog.stop()
        self.snapshots.worker.close()
        self.wal.close()
        self.directory.close()


async def open_resources(config: NodeConfig, end: Fatal = fatal) -> NodeResources:
    """Open everything; wait for genesis when there is none yet. The transport is not started.

    end: ends the node when something underneath it fails for good.
    Raises CertificateError, DataDirectoryError (NoDiskSpace is one), JournalError and, while it waits, TransportError.
    """
    certificates = certificates_of(config)
    directory = open_data_directory(config.data, config.id)
    marks = DiskThresholds.from_config(config)
    disk = LocalDisk(directory.path, marks.size)
    try:
        prepare_disk(disk, marks)
        if not directory.has_wal:
            await await_genesis(config, directory, certificates=certificates)
        points = Failpoints(config.failpoints)
        life, lives = directory.record_boot()
        journal = directory.open_wal(points)
        folder = SnapshotDirectory(directory.path / SNAPSHOT_FOLDER)
    except BaseException:
        directory.close()
        raise
    me = PeerInfo(
        PROTOCOL,
        journal.identity.cluster_id,
        config.id,
        directory.incarnation,
        FORMAT,
        FEATURE_LEVEL,
        config.advertise,
        os.getpid() if config.local else None,
        life,
        lives,
        release=release(),
    )
    transport = PeerTransport(
        me,
        config.peers,
        listen=config.peer_listen or config.peers[config.id],
        heartbeat_ms=config.heartbeat_ms,
        certificates=certificates,
        allow_plaintext=config.allow_plaintext_peers,
        answer_stranger=BootstrapResponder(directory, config.peers.keys(), journal.genesis),
        lives=BootHistory(directory.path, lambda: journal.durable_term, directory.condemn),
        end=end,
    )
    limits = SnapshotSettings(kept_entries=config.log_kept_entries)
    images = SnapshotResources(folder, DiskThread(end), journal.identity, limits, points, directory.condemn)
    sync_watch = SyncWatchdog(end)
    sync_watch.start()
    syncs = WalSyncer(journal, sync_watch, DiskThread(end, "journal"), points)
    return NodeResources(directory, disk, journal, images, transport, sync_watch, syncs)
