"""A node's data directory: its identity, its lock and the creation of its WAL.

`identity.json` is written on first use and gives the directory a permanent random incarnation. The WAL repeats that
identity. A directory that lost its WAL, mixes files from two directories or belongs to another node is therefore
distinguishable from a new one. It is rejected, because a node that has lost its votes and acknowledgements must not
vote under its old identity.

Invariants: an open `DataDirectory` holds an exclusive lock, so no other process opens the WAL. A directory never gets a
second incarnation.
"""

import fcntl
import json
import logging
import os
import secrets
import sys
import zlib
from pathlib import Path
from typing import Any

import msgspec

from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.filesystem import (
    Unsuitable,
    check_file_system,
    file_system_type,
    make_directory,
    sync_directory,
    write_durably,
)
from runstate_cluster.wal.log import FORMAT, TAIL_CACHE_BYTES, Wal, WalError, WalIdentity
from runstate_cluster.wal.records import REPLACE_NODE_ADVICE
from runstate_cluster.wal.segments import segment_sizes
from runstate_cluster.wal.store import WalStore
from runstate_statemachine.membership.genesis import Genesis
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, FormatError, decode_entry, decode_operation

log = logging.getLogger("cluster.node")

IDENTITY_FILE = "identity.json"
LOCK_FILE = "lock"
WAL_FOLDER = "journal"
SNAPSHOT_FOLDER = "image"
_CHECKSUM = "checksum"  # JSON key of the checksum over all other fields
BOOT_HISTORY_MAX = 256  # number of boot IDs retained

_ADMIT_ADVICE = (
    "If the data is lost, move the directory aside, start the node with an empty one and run `runstate node admit`."
)


class DataDirectoryError(Exception):
    """The data directory cannot be used. The message gives the cause and the remedy."""


class _Identity(msgspec.Struct, frozen=True, rename="camel"):
    """The contents of identity.json.

    Attributes:
        cluster_id: None until the genesis entry is written.
        recovering_to: The new cluster ID while `runstate recover` is in progress.
        life: The boot count: how many times a node has started on this directory.
        lives: The most recent boot IDs (see `transport.rollback_detection`).
        condemned: The reason why the directory is permanently disabled, if it is.
        joined_index: The index of the member list by which the node joined a running cluster, or 0.
    """

    format: int
    node_id: str
    incarnation: int
    cluster_id: str | None = None
    recovering_to: str | None = None
    life: int = 0
    lives: tuple[int, ...] = ()
    condemned: str | None = None
    joined_index: int = 0


def read_genesis(entry: bytes) -> Genesis:
    """Decode a genesis entry. Raises ValueError for any other entry."""
    try:
        operations = [decode_operation(operation) for operation in decode_entry(entry).operations]
        if [operation.name for operation in operations] != ["cluster.genesis"]:
            raise ValueError("the entry is not a genesis entry")
        return msgspec.json.decode(operations[0].arguments, type=Genesis)
    except (FormatError, msgspec.DecodeError) as error:
        raise ValueError(f"the entry is not a genesis entry: {error}") from error


def _read(data: bytes) -> _Identity:
    """Decode identity.json, allowing a missing checksum and unknown fields. Raises msgspec.DecodeError."""
    fields = msgspec.json.decode(data, type=dict[str, Any])
    checksum = fields.pop(_CHECKSUM, None)
    if checksum not in (None, _checksum(fields)):
        raise msgspec.DecodeError("checksum mismatch")
    return msgspec.convert(fields, _Identity)


def _checksum(fields: dict[str, Any]) -> int:
    """Checksum the fields. One flipped bit could otherwise change the identity or enable a disabled directory."""
    return zlib.crc32(json.dumps(fields, sort_keys=True).encode())


def cluster_of(path: Path) -> str | None:
    """Return the cluster ID recorded in a data directory, or None. Does not lock the directory."""
    try:
        return _read((path / IDENTITY_FILE).read_bytes()).cluster_id
    except OSError, msgspec.DecodeError:
        return None


def check_location(path: Path) -> Unsuitable | None:
    """Return why this machine or file system is unsuitable for a data directory at `path`, if it is."""
    if sys.maxsize < 2**32:  # `lmdb.verify` reads only 64-bit files, so no snapshot would open again
        return Unsuitable("cannot be used by a 32-bit Python: run the node with a 64-bit one", refused=True)
    return check_file_system(file_system_type(path), in_use=os.path.exists(path / IDENTITY_FILE))


def open_data_directory(path: str | Path, node_id: str, *, recovering: bool = False) -> DataDirectory:
    """Lock the directory, creating it if necessary, and check that it belongs to this node.

    With `recovering`, also accept a directory that is disabled or whose recovery was interrupted. Raises
    DataDirectoryError if it is in use, another node's, corrupt, incomplete or on a network file system.
    """
    return DataDirectory(Path(path), node_id, recovering)


class DataDirectory:
    """One node's data directory, locked while this object is open. Created by `open_data_directory`."""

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
                f"failed to open the data directory {path}: {error.strerror}; set `data` to a directory that this "
                "user can write to"
            ) from error
        try:
            if (unsuitable := check_location(path)) is not None:
                if unsuitable.refused:
                    raise DataDirectoryError(f"{path} {unsuitable.reason}")
                log.warning("%s %s", path, unsuitable.reason)
            self._identity = self._load()
            self._check_identity(self._read_wal_identity())
        except BaseException:
            os.close(self._lock)
            raise

    def _acquire_lock(self) -> int:
        """Lock the directory and write this process's ID to the lock file."""
        lock = os.open(self.path / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.read(lock, 32).decode(errors="replace").strip() or "unknown"
            os.close(lock)
            raise DataDirectoryError(
                f"{self.path} is in use by process {holder}: stop that process, or give this node its own directory"
            ) from None
        os.ftruncate(lock, 0)
        os.write(lock, str(os.getpid()).encode())
        return lock

    def _load(self) -> _Identity:
        file = self.path / IDENTITY_FILE
        if not file.exists():
            if self._has_wal_files():
                raise DataDirectoryError(
                    f"{self.path} has a WAL but no {IDENTITY_FILE}: put that file back. {_ADMIT_ADVICE}"
                )
            identity = _Identity(FORMAT, self.node_id, secrets.randbelow(2**63 - 1) + 1)
            self._save(identity)
            return identity
        try:
            identity = _read(file.read_bytes())
        except msgspec.DecodeError as error:
            raise DataDirectoryError(f"{file} is corrupt: {error}. {REPLACE_NODE_ADVICE}") from error
        if identity.format != FORMAT:
            raise DataDirectoryError(
                f"{self.path} has format {identity.format}, but this release reads {FORMAT}: start the release that "
                "wrote it"
            )
        if identity.node_id != self.node_id:
            raise DataDirectoryError(
                f"{self.path} belongs to node {identity.node_id}, not {self.node_id}: check `data` and `id`"
            )
        return identity

    def _save(self, identity: _Identity) -> None:
        fields = msgspec.to_builtins(identity)
        content = json.dumps({**fields, _CHECKSUM: _checksum(fields)}, indent=2)
        write_durably(self.path / IDENTITY_FILE, content.encode() + b"\n")
        self._identity = identity

    def _has_wal_files(self) -> bool:
        return bool(segment_sizes(self.wal_path))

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

    def _check_identity(self, wal: WalIdentity | None) -> None:
        """Raise DataDirectoryError unless the WAL and identity.json agree on the node, incarnation and cluster."""
        own = self._identity
        if own.recovering_to is not None and not self._recovering:
            raise DataDirectoryError(
                f"the recovery of {self.path} as cluster {own.recovering_to} was interrupted: run `runstate recover` "
                "again to resume it"
            )
        if own.condemned is not None and not self._recovering:
            raise DataDirectoryError(f"{self.path} is permanently disabled: {own.condemned}")
        if wal is None:
            if own.cluster_id is not None:
                raise DataDirectoryError(
                    f"{self.path} belongs to {self.node_id} of cluster {own.cluster_id}, but its WAL is missing. "
                    f"{_ADMIT_ADVICE}"
                )
            return
        clusters = (own.cluster_id or wal.cluster_id, own.recovering_to)
        if (wal.node_id, wal.incarnation) != (own.node_id, own.incarnation) or (wal.cluster_id not in clusters):
            raise DataDirectoryError(
                f"{self.path} mixes files from different directories: the WAL has node {wal.node_id}, incarnation "
                f"{wal.incarnation}, cluster {wal.cluster_id}, but {IDENTITY_FILE} has node {own.node_id}, "
                f"incarnation {own.incarnation}, cluster {own.cluster_id}. Put the matching files back. "
                f"{_ADMIT_ADVICE}"
            )
        if own.cluster_id is None:  # a crash between the two writes of write_genesis
            self._save(msgspec.structs.replace(own, cluster_id=wal.cluster_id))

    # ------------------------------------------------------------------ properties

    @property
    def incarnation(self) -> int:
        """A random 63-bit number, generated when the directory was first used."""
        return self._identity.incarnation

    @property
    def cluster_id(self) -> str | None:
        """The ID of the directory's cluster; None before genesis."""
        return self._identity.cluster_id

    @property
    def condemned(self) -> str | None:
        """The reason why the directory is permanently disabled; None if it is usable."""
        return self._identity.condemned

    @property
    def joined_index(self) -> int:
        """The index of the member list by which the node joined a running cluster, or 0."""
        return self._identity.joined_index

    @property
    def has_wal(self) -> bool:
        """Whether the WAL has been created, which means that this node has joined a cluster."""
        return self._identity.cluster_id is not None

    # ------------------------------------------------------------------ changes

    @property
    def recovering_to(self) -> str | None:
        """The new cluster ID while `runstate recover` is in progress."""
        return self._identity.recovering_to

    def plan_recovery(self, cluster_id: str) -> None:
        """Durably record the new cluster ID. No node can start on the directory until `finish_recovery`."""
        self._save(msgspec.structs.replace(self._identity, recovering_to=cluster_id))

    def finish_recovery(self) -> None:
        """Durably assign the directory to the new cluster."""
        self._save(
            msgspec.structs.replace(self._identity, cluster_id=self.recovering_to, recovering_to=None, condemned=None)
        )

    def record_boot(self) -> tuple[int, tuple[int, ...]]:
        """Durably record a new boot ID, and return the boot count and the most recent boot IDs.

        Raises DataDirectoryError if the write fails.
        """
        life, lives = self._identity.life + 1, (*self._identity.lives, secrets.randbits(63))[-BOOT_HISTORY_MAX:]
        try:
            self._save(msgspec.structs.replace(self._identity, life=life, lives=lives))
        except OSError as error:
            raise DataDirectoryError(
                f"failed to write to {self.path}: {error.strerror}. Free some space and restart the node"
            ) from error
        return life, lives

    def condemn(self, reason: str) -> None:
        """Permanently disable the directory, because it was rolled back or its state differs from the majority's."""
        self._save(msgspec.structs.replace(self._identity, condemned=reason))

    def write_genesis(self, entry: bytes) -> None:
        """Durably create the WAL with this entry as entry 1 of term 1.

        Raises:
            ValueError: The entry is not a genesis entry that lists this node and incarnation.
            DataDirectoryError: The directory already has a WAL.
            WalError: The write failed.
        """
        if read_genesis(entry).members.get(self.node_id) != self.incarnation:
            raise ValueError(f"the genesis entry does not list {self.node_id} with its incarnation {self.incarnation}")
        self._create_wal(entry)

    def join(self, entry: bytes, cluster_id: str, joined_index: int = 0) -> None:
        """Like `write_genesis`, for a learner: a node that was added later, or a member that lost its disk.

        Args:
            entry: The genesis entry.
            cluster_id: The current ID, which differs from the one in the entry after a recovery.
            joined_index: The index of a member list that has this node, or 0 if the entry lists an earlier incarnation.
        """
        listed = read_genesis(entry).members.get(self.node_id)
        if listed == self.incarnation or (listed is None and not joined_index):
            raise ValueError(f"the genesis entry does not list an earlier incarnation of {self.node_id}")
        if not self.has_wal:
            self._save(msgspec.structs.replace(self._identity, joined_index=joined_index))
        self._create_wal(entry, cluster_id)

    def _create_wal(self, entry: bytes, cluster_id: str | None = None) -> None:
        if self.has_wal:
            raise DataDirectoryError(f"{self.path} already has a WAL of cluster {self.cluster_id}; nothing was changed")
        genesis = read_genesis(entry)
        if genesis.feature_level > FEATURE_LEVEL:
            raise ValueError(
                f"the genesis entry needs feature level {genesis.feature_level}, but {self.node_id} supports "
                f"{FEATURE_LEVEL}"
            )
        cluster_id = cluster_id or genesis.cluster_id
        identity = WalIdentity(cluster_id, self.node_id, self.incarnation, FORMAT, genesis.feature_level)
        Wal.create(self.wal_path, identity, entry).close()
        sync_directory(Path(self.wal_path))
        sync_directory(self.path)
        self._save(msgspec.structs.replace(self._identity, cluster_id=cluster_id))

    def open_wal(self, failpoints: Failpoints | None = None, cache_bytes: int = TAIL_CACHE_BYTES) -> Wal:
        """Open and verify the WAL. Raises WalError."""
        return Wal(self.wal_path, failpoints=failpoints, window_bytes=cache_bytes)

    def close(self) -> None:
        """Unlock the directory. Close the WAL first. Idempotent."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1
