"""Open and close a node's data directory, WAL, snapshots and transport in the right order.

The directory is locked before anything in it is read, and unlocked only after the WAL is closed.
"""

import os
from dataclasses import dataclass
from functools import partial

from runstate_cluster.bootstrap.genesis import await_genesis
from runstate_cluster.bootstrap.protocol import BootstrapResponder
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.memory.gauge import MIB, MemoryGauge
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
from runstate_cluster.wal.log import FORMAT, TAIL_CACHE_BYTES, Wal
from runstate_cluster.wal.syncer import WalSyncer


@dataclass
class NodeResources:
    """The resources that `open_resources` opened. Close them once, after the Raft loop."""

    directory: DataDirectory
    disk: LocalDisk
    wal: Wal
    snapshots: SnapshotResources
    transport: PeerTransport
    sync_watchdog: SyncWatchdog
    syncer: WalSyncer
    memory: MemoryGauge

    @property
    def incarnation(self) -> int:
        return self.directory.incarnation

    @property
    def joined_index(self) -> int:
        return self.directory.joined_index

    async def close(self) -> None:
        await self.transport.close()
        self.syncer.close()  # before the watchdog stops, because the disk may hang
        self.sync_watchdog.stop()
        self.snapshots.worker.close()
        self.wal.close()
        self.directory.close()


def _log_cache_bytes(memory: MemoryGauge) -> int:
    """Return the size of the WAL's cache. No purge frees it, so it must be a small part of a small node."""
    reading = memory.read()
    return TAIL_CACHE_BYTES if reading is None else min(TAIL_CACHE_BYTES, reading.limit_bytes // 32)


async def open_resources(config: NodeConfig, end: Fatal = fatal) -> NodeResources:
    """Open all resources, first waiting for bootstrap if there is no WAL yet. Does not start the transport.

    `end` stops the node if a resource later fails permanently.

    Raises:
        CertificateError: The peer certificates are invalid.
        DataDirectoryError: The data directory is unusable, or has too little space (NoDiskSpace).
        WalError: The WAL cannot be opened.
        TransportError: The node cannot listen for peers while it waits for bootstrap.
    """
    certificates = certificates_of(config)
    directory = open_data_directory(config.data, config.id)
    thresholds = DiskThresholds.from_config(config)
    disk = LocalDisk(directory.path, thresholds.size)
    try:
        prepare_disk(disk, thresholds)
        if not directory.has_wal:
            await await_genesis(config, directory, certificates=certificates)
        points = Failpoints(config.failpoints)
        boot_id, boot_ids = directory.record_boot()
        memory = MemoryGauge(config.memory_limit_mib * MIB)
        wal = directory.open_wal(points, _log_cache_bytes(memory))
        folder = SnapshotDirectory(directory.path / SNAPSHOT_FOLDER)
    except BaseException:
        directory.close()
        raise
    me = PeerInfo(
        PROTOCOL,
        wal.identity.cluster_id,
        config.id,
        directory.incarnation,
        FORMAT,
        config.reported_feature_level,
        config.advertise,
        os.getpid() if config.local else None,
        boot_id,
        boot_ids,
        release=release(),
        joined_index=directory.joined_index,
    )
    transport: PeerTransport = PeerTransport(
        me,
        config.peers,
        listen=config.peer_listen or config.peers[config.id],
        heartbeat_ms=config.heartbeat_ms,
        election_timeout_ms=config.election_timeout_ms[1],
        certificates=certificates,
        allow_plaintext=config.allow_plaintext_peers,
        responder=BootstrapResponder(directory, config.peers.keys(), wal.genesis, lambda: transport.member_list()),
        boot_history=BootHistory(directory.path, lambda: wal.durable_term, directory.condemn),
        end=end,
    )
    settings = SnapshotSettings(kept_entries=config.log_kept_entries)
    has_room = partial(_has_room, disk, thresholds)
    snapshots = SnapshotResources(
        folder, DiskThread(end), wal.identity, settings, points, directory.condemn, has_room, memory.read
    )
    sync_watchdog = SyncWatchdog(end)
    sync_watchdog.start()
    syncer = WalSyncer(wal, sync_watchdog, DiskThread(end, "WAL"), points)
    return NodeResources(directory, disk, wal, snapshots, transport, sync_watchdog, syncer, memory)


def _has_room(disk: LocalDisk, thresholds: DiskThresholds) -> bool:
    try:
        return disk.free_bytes() >= thresholds.low
    except OSError:  # the disk monitor reports this
        return False
