"""A node's data directory: whose it is, that nobody else uses it, and how its journal begins.

`identity.json` is written when the directory is first used and gives it a random incarnation, for ever. The journal
begins with the cluster's genesis and repeats the identity. So a directory that lost its journal, was pieced together
from two, or belongs to another node is told apart from a new one, and refused: a node that forgot its promises must
not vote under its old name.

Invariant: while a process holds the DataDirectory, its exclusive lock is held; no other process opens the journal.
It must never make a new incarnation for a directory that had one.
"""

import fcntl
import json
import os
import secrets
import zlib
from pathlib import Path
from typing import Any

import msgspec

from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.filesystem import make_directory, network_file_system, sync_directory, write_durably
from runstate_cluster.wal.log import FORMAT, Wal, WalError, WalIdentity
from runstate_cluster.wal.records import REPLACE_NODE_ADVICE
from runstate_cluster.wal.segments import has_legacy_wal, segment_sizes
from runstate_cluster.wal.store import WalStore
from runstate_statemachine.membership.genesis import Genesis
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, FormatError, decode_entry, decode_operation

IDENTITY_FILE = "identity.json"
LOCK_FILE = "lock"
WAL_FOLDER = "journal"
SNAPSHOT_FOLDER = "image"
_CHECKSUM = "checksum"  # its name in the file; over everything else there
BOOT_HISTORY_MAX = 256  # so many of the latest starts are kept

_ADMIT_ADVICE = (
    "If its disk was lost, move what is left away, start with an empty directory and admit the node's new incarnation."
)


class DataDirectoryError(Exception):
    """The data directory cannot be used. The message says why and what to do."""


class _Identity(msgspec.Struct, frozen=True, rename="camel"):
    """What identity.json holds. cluster_id: None until genesis was written. recovering_to: the id of the new cluster
    while a recovery is under way (`runstate_cluster.bootstrap.force_new_cluster`). life, lives: how often a node started on it, and the ids of the
    latest starts (`runstate_cluster.transport.rollback_detection`). condemned: why no node may start on it any more.
    """

    format: int
    node_id: str
    incarnation: int
    cluster_id: str | None = None
    recovering_to: str | None = None
    life: int = 0
    lives: tuple[int, ...] = ()
    condemned: str | None = None


def read_genesis(entry: bytes) -> Genesis:
    """The genesis in an encoded entry. Raises ValueError when it is none."""
    try:
        operations = [decode_operation(operation) for operation in decode_entry(entry).operations]
        if [operation.name for operation in operations] != ["cluster.genesis"]:
            raise ValueError("the entry is no genesis")
        return msgspec.json.decode(operations[0].arguments, type=Genesis)
    except (FormatError, msgspec.DecodeError) as error:
        raise ValueError(f"the entry is no genesis: {error}") from error


def _read(data: bytes) -> _Identity:
    """Raises msgspec.DecodeError. A file of before there was a checksum has none; later releases may say more."""
    said = msgspec.json.decode(data, type=dict[str, Any])
    checksum = said.pop(_CHECKSUM, None)
    if checksum not in (None, _checksum(said)):
        raise msgspec.DecodeError("its checksum does not match")
    return msgspec.convert(said, _Identity)


def _checksum(said: dict[str, Any]) -> int:
    """One flipped bit could have a node start that must not, or forget whose it is."""
    return zlib.crc32(json.dumps(said, sort_keys=True).encode())


def cluster_of(path: Path) -> str | None:
    """The cluster that a data directory says it belongs to; None when it says none. Opens and locks nothing."""
    try:
        return _read((path / IDENTITY_FILE).read_bytes()).cluster_id
    except (OSError, msgspec.DecodeError):
        return None


def open_data_directory(path: str | Path, node_id: str, *, recovering: bool = False) -> "DataDirectory":
    """Take the directory for this process, making it when it is not there, and check that it is this node's.

    recovering: also one on which a recovery was interrupted. Raises DataDirectoryError when it is in use, another
    node's, damaged, incomplete or on a network file system.
    """
    return DataDirectory(Path(path), node_id, recovering)


class DataDirectory:
    """One node's directory, locked for as long as this object is open. Made by `open_data_directory`."""

    def __init__(self, path: Path, node_id: str, recovering: bool = False) -> None:
        self.path = path
        self.node_id = node_id
        self._recovering = recovering
        self.wal_path = str(path / WAL_FOLDER)
        try:
            make_directory(path)
            self._lock = self._acquire_lock()
        except OSError as error:
            raise DataDirectoryError(
                f"{path} cannot be used: {error.strerror}; `data` must name a directory that this user may write"
            ) from error
        try:
            if (kind := network_file_system(path)) is not None:
                raise DataDirectoryError(f"{path} is on {kind}: the journal needs a local disk, where a sync is a sync")
            self._identity = self._load()
            self._check_identity(self._read_wal_identity())
        except BaseException:
            os.close(self._lock)
            raise

    def _acquire_lock(self) -> int:
        """Lock the directory until this process ends."""
        lock = os.open(self.path / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.read(lock, 32).decode(errors="replace").strip() or "unknown"
            os.close(lock)
            raise DataDirectoryError(
                f"{self.path} is in use by process {holder}: stop that one, or give this node a directory of its own"
            ) from None
        os.ftruncate(lock, 0)
        os.write(lock, str(os.getpid()).encode())
        return lock

    def _load(self) -> _Identity:
        file = self.path / IDENTITY_FILE
        if not file.exists():
            if self._has_wal_files():
                raise DataDirectoryError(
                    f"{self.path} has a journal but no {IDENTITY_FILE}: put that file back where it came from. {_ADMIT_ADVICE}"
                )
            identity = _Identity(FORMAT, self.node_id, secrets.randbelow(2**63 - 1) + 1)
            self._save(identity)
            return identity
        try:
            identity = _read(file.read_bytes())
        except msgspec.DecodeError as error:
            raise DataDirectoryError(f"{file} is damaged: {error}. {REPLACE_NODE_ADVICE}") from error
        if identity.format != FORMAT:
            raise DataDirectoryError(
                f"{self.path} has format {identity.format}, this release reads {FORMAT}: start the release that made it"
            )
        if identity.node_id != self.node_id:
            raise DataDirectoryError(
                f"{self.path} belongs to node {identity.node_id}, this is {self.node_id}: check `data` and `id`"
            )
        return identity

    def _save(self, identity: _Identity) -> None:
        said = msgspec.to_builtins(identity)
        content = json.dumps({**said, _CHECKSUM: _checksum(said)}, indent=2)
        write_durably(self.path / IDENTITY_FILE, content.encode() + b"\n")
        self._identity = identity

    def _has_wal_files(self) -> bool:
        return bool(segment_sizes(self.wal_path)) or has_legacy_wal(self.wal_path)

    def _read_wal_identity(self) -> WalIdentity | None:
        if not self._has_wal_files():
            return None
        try:
            store = WalStore(self.wal_path, create=self._identity.cluster_id is None)
        except WalError as error:
            raise DataDirectoryError(f"{self.path}: {error}") from error
        try:
            return store.identity
        finally:
            store.close()

    def _check_identity(self, journal: WalIdentity | None) -> None:
        """Raise DataDirectoryError unless journal and identity.json are of one node, incarnation and cluster."""
        mine = self._identity
        if mine.recovering_to is not None and not self._recovering:
            raise DataDirectoryError(
                f"{self.path} is being recovered as cluster {mine.recovering_to}, and that was interrupted: run "
                "`runstate recover` again, it goes on where it was"
            )
        if mine.condemned is not None and not self._recovering:
            raise DataDirectoryError(f"{self.path} starts no more: {mine.condemned}")
        if journal is None:
            if mine.cluster_id is not None:
                raise DataDirectoryError(
                    f"{self.path} was {self.node_id} of cluster {mine.cluster_id}, but its journal is gone. {_ADMIT_ADVICE}"
                )
            return
        clusters = (mine.cluster_id or journal.cluster_id, mine.recovering_to)
        if (journal.node_id, journal.incarnation) != (mine.node_id, mine.incarnation) or (
            journal.cluster_id not in clusters
        ):
            raise DataDirectoryError(
                f"{self.path} was pieced together: its journal is of node {journal.node_id}, incarnation "
                f"{journal.incarnation}, cluster {journal.cluster_id}, its {IDENTITY_FILE} says node {mine.node_id}, "
                f"incarnation {mine.incarnation}, cluster {mine.cluster_id}. Put back what belongs together. {_ADMIT_ADVICE}"
            )
        if mine.cluster_id is None:  # a crash between the two writes of write_genesis
            self._save(msgspec.structs.replace(mine, cluster_id=journal.cluster_id))

    # ------------------------------------------------------------------ what it is

    @property
    def incarnation(self) -> int:
        """63 random bits, made when the directory was new."""
        return self._identity.incarnation

    @property
    def cluster_id(self) -> str | None:
        """The cluster that it belongs to; None before genesis."""
        return self._identity.cluster_id

    @property
    def condemned(self) -> str | None:
        """Why no node may start on it any more; None if one may."""
        return self._identity.condemned

    @property
    def has_wal(self) -> bool:
        """Whether the cluster was bootstrapped as far as this node knows."""
        return self._identity.cluster_id is not None

    # ------------------------------------------------------------------ what can be done with it

    @property
    def recovering_to(self) -> str | None:
        """The id of the new cluster while a recovery is under way."""
        return self._identity.recovering_to

    def plan_recovery(self, cluster_id: str) -> None:
        """Note, durably, that the directory becomes this new cluster's. No node starts on it until it has."""
        self._save(msgspec.structs.replace(self._identity, recovering_to=cluster_id))

    def finish_recovery(self) -> None:
        """The directory is the new cluster's, durably."""
        self._save(
            msgspec.structs.replace(self._identity, cluster_id=self.recovering_to, recovering_to=None, condemned=None)
        )

    def record_boot(self) -> tuple[int, tuple[int, ...]]:
        """Note, durably, that a node starts on this directory. Returns how often that was, and the latest starts' ids.

        Raises DataDirectoryError when that cannot be written.
        """
        life, lives = self._identity.life + 1, (*self._identity.lives, secrets.randbits(63))[-BOOT_HISTORY_MAX:]
        try:
            self._save(msgspec.structs.replace(self._identity, life=life, lives=lives))
        except OSError as error:
            raise DataDirectoryError(f"{self.path} cannot be written: {error.strerror}. Free space on it") from error
        return life, lives

    def condemn(self, reason: str) -> None:
        """No node may start on it any more: it is an older copy of itself, or keeps other records than the others."""
        self._save(msgspec.structs.replace(self._identity, condemned=reason))

    def write_genesis(self, entry: bytes) -> None:
        """Begin the journal with this entry as entry 1 of term 1 (`runstate_cluster.wal.log` says why), durable on return.

        Raises ValueError when the entry is no genesis that lists this node and incarnation; DataDirectoryError when
        there is a journal already; JournalError when it cannot be written.
        """
        if read_genesis(entry).members.get(self.node_id) != self.incarnation:
            raise ValueError(f"the genesis does not list {self.node_id} with its incarnation {self.incarnation}")
        self._create_wal(entry)

    def join(self, entry: bytes, cluster_id: str) -> None:
        """As `write_genesis`, for a member whose disk was lost: the genesis lists an earlier incarnation of it.

        cluster_id: of the cluster now; another one than in its genesis after a recovery.
        The node follows from here and counts for nothing until the members admit its new incarnation.
        """
        if read_genesis(entry).members.get(self.node_id) in (None, self.incarnation):
            raise ValueError(f"the genesis does not list an earlier incarnation of {self.node_id}")
        self._create_wal(entry, cluster_id)

    def _create_wal(self, entry: bytes, cluster_id: str | None = None) -> None:
        if self.has_wal:
            raise DataDirectoryError(f"{self.path} has a journal of cluster {self.cluster_id}: it is left as it is")
        genesis = read_genesis(entry)
        if genesis.feature_level > FEATURE_LEVEL:
            raise ValueError(
                f"the genesis has feature level {genesis.feature_level}, {self.node_id} has {FEATURE_LEVEL}"
            )
        cluster_id = cluster_id or genesis.cluster_id
        identity = WalIdentity(cluster_id, self.node_id, self.incarnation, FORMAT, genesis.feature_level)
        Wal.create(self.wal_path, identity, entry).close()
        sync_directory(Path(self.wal_path))
        sync_directory(self.path)
        self._save(msgspec.structs.replace(self._identity, cluster_id=cluster_id))

    def open_wal(self, failpoints: Failpoints | None = None) -> Wal:
        """The journal, fully checked. Raises JournalError."""
        return Wal(self.wal_path, failpoints=failpoints)

    def close(self) -> None:
        """Give the directory up. The journal must be closed before. A second call does nothing."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1
