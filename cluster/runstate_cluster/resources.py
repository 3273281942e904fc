"""What a running node stands on: its data directory, journal, images and connections, opened in the right order.

The directory is locked before anything in it is read and given up only after the journal is closed. A node whose
cluster was not begun yet waits here for its genesis.
"""

import os
from dataclasses import dataclass

from runstate_cluster.bootstrap.genesis import await_genesis
from runstate_cluster.bootstrap.protocol import Answers
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.replica.disk_monitor import DiskMarks, LocalDisk, prepare
from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.fatal import Fatal, SyncWatch, fatal
from runstate_cluster.runtime.version import release
from runstate_cluster.storage.crash_recovery import ImageGround
from runstate_cluster.storage.data_directory import IMAGE_FOLDER, DataDirectory, open_data_directory
from runstate_cluster.storage.snapshot_directory import DiskImages
from runstate_cluster.storage.snapshot_settings import ImageLimits
from runstate_cluster.tls.reloader import certificates_of
from runstate_cluster.transport.handshake import PROTOCOL, PeerInfo
from runstate_cluster.transport.peers import PeerTransport
from runstate_cluster.transport.rollback_detection import PeerLives
from runstate_cluster.wal.log import FORMAT, Journal
from runstate_cluster.wal.syncer import JournalSync
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL


@dataclass
class NodeGround:
    """Made by `open_ground`; closed once, last of all."""

    directory: DataDirectory
    disk: LocalDisk
    journal: Journal
    images: ImageGround
    transport: PeerTransport
    sync_watch: SyncWatch
    syncs: JournalSync

    @property
    def incarnation(self) -> int:
        return self.directory.incarnation

    async def close(self) -> None:
        await self.transport.close()
        self.syncs.close()  # watched to the end: the disk may hang
        self.sync_watch.stop()
        self.images.worker.close()
        self.journal.close()
        self.directory.close()


async def open_ground(config: NodeConfig, end: Fatal = fatal) -> NodeGround:
    """Open everything; wait for genesis when there is none yet. The transport is not started.

    end: ends the node when something underneath it fails for good.
    Raises CertificateError, DataDirectoryError (NoDiskSpace is one), JournalError and, while it waits, TransportError.
    """
    certificates = certificates_of(config)
    directory = open_data_directory(config.data, config.id)
    marks = DiskMarks.of(config)
    disk = LocalDisk(directory.path, marks.size)
    try:
        prepare(disk, marks)
        if not directory.has_journal:
            await await_genesis(config, directory, certificates=certificates)
        points = Failpoints(config.failpoints)
        life, lives = directory.begin_life()
        journal = directory.open_journal(points)
        folder = DiskImages(directory.path / IMAGE_FOLDER)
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
        answer_stranger=Answers(directory, config.peers.keys(), journal.genesis),
        lives=PeerLives(directory.path, lambda: journal.durable_term, directory.condemn),
        end=end,
    )
    limits = ImageLimits(kept_entries=config.log_kept_entries)
    images = ImageGround(folder, DiskThread(end), journal.identity, limits, points, directory.condemn)
    sync_watch = SyncWatch(end)
    sync_watch.start()
    syncs = JournalSync(journal, sync_watch, DiskThread(end, "journal"), points)
    return NodeGround(directory, disk, journal, images, transport, sync_watch, syncs)
