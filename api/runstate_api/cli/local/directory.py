"""The directory of a local cluster.

    DIR/                locked by each `runstate up -- COMMAND` that uses the cluster
    DIR/lock            locked by the `runstate up` that runs it
    DIR/cluster.json    the number of nodes, and the cluster and space IDs once they exist
    DIR/operator.key    the operator key for all nodes (0600)
    DIR/.gitignore      keeps the keys out of a project's repository
    DIR/env             endpoints and keys (0600); recreated if deleted
    DIR/log             the messages of an `up` that a command has started, once it is ready
    DIR/certs/          with --https: a private CA and one certificate that all nodes share
    DIR/n1/node.toml    the node's configuration, rewritten at each start
    DIR/n1/data/        the node's data directory
    DIR/n1/log          the node's log output

Only one `up` can use a directory at a time. It always runs the nodes that the cluster was created with, even if
`runstate member` has since changed the members. This module must never delete anything in `data/`.
"""

import fcntl
import json
import os
import secrets
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from runstate_api.cli.client.env_file import CA_FILE, write_private
from runstate_api.cli.client.settings import read_key_file
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError, missing_extra_error
from runstate_cluster.runtime.text_files import EncodingError, decode_text
lazy from runstate_cluster.storage.data_directory import WAL_FOLDER, cluster_of

HOSTS = ("127.0.0.1", "localhost")
DAYS = 3650
_FILE = "local-https"


class LocalHttps(NamedTuple):
    """The HTTPS files of a local cluster. `authority` is the CA certificate that clients must trust."""

    authority: Path
    certificate: Path
    key: Path


def local_https(directory: Path) -> LocalHttps:
    """Create the HTTPS files if they are missing, and make this process trust the CA. Raises CommandError."""
    folder = directory.resolve() / "certs"
    try:
        from runstate_cluster.tls.ca import CLIENTS, Authority, AuthorityError
    except ModuleNotFoundError as error:
        raise missing_extra_error("create certificates", error.name, "certs") from None
    found = LocalHttps(folder / f"{CLIENTS}.pem", folder / f"{_FILE}.pem", folder / f"{_FILE}.key")
    if not found.certificate.exists():
        try:
            Authority(folder, CLIENTS).sign_host(_FILE, HOSTS, DAYS)
        except AuthorityError as error:
            raise CommandError(str(error)) from None
    os.environ[CA_FILE] = str(found.authority)
    return found


HOST = "127.0.0.1"
NODE_COUNTS = (1, 3, 5, 7)

# Heartbeats over loopback take microseconds, so a failed leader can be detected sooner than by default.
_ELECTION_TIMEOUT_MS = (300, 600)
# Lower thresholds suit a development machine: the nodes share one disk and write little between checks.
_DISK_MIB = {"disk_low_mib": 256, "disk_ballast_mib": 128, "disk_stop_mib": 64, "ballast_size_mib": 32}


class Member(msgspec.Struct, frozen=True):
    """The ID, ports and directory of one local node."""

    id: str
    port: int
    peer_port: int
    folder: Path
    scheme: str = "http"

    @property
    def url(self) -> str:
        return f"{self.scheme}://{HOST}:{self.port}"

    @property
    def peer_address(self) -> str:
        return f"{HOST}:{self.peer_port}"

    @property
    def config_path(self) -> Path:
        return self.folder / "node.toml"

    @property
    def data(self) -> Path:
        return self.folder / "data"

    @property
    def log_path(self) -> Path:
        return self.folder / "log"


class State(msgspec.Struct, rename="camel", omit_defaults=True):
    """The contents of `cluster.json`."""

    nodes: int
    cluster_id: str | None = None
    space_id: str | None = None


class AlreadyRunningError(CommandError):
    """Another `up` has the directory."""


@contextmanager
def opening(directory: Path) -> Iterator[None]:
    """Create the directory if it is missing, and turn an OSError of that or of the block into CommandError."""
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        yield
    except OSError as error:
        raise CommandError(
            f"failed to open {directory}: {error.strerror}; pass a writable directory with --data"
        ) from None


def read_state(directory: Path) -> State | None:
    """Return the contents of `cluster.json`, or None if it does not exist. Raises CommandError."""
    path = directory / "cluster.json"
    try:
        return msgspec.json.decode(decode_text(path.read_bytes()), type=State)
    except FileNotFoundError, NotADirectoryError:
        return None
    except EncodingError as error:
        raise CommandError(f"failed to read {path}: it {error}") from None
    except (OSError, msgspec.MsgspecError) as error:
        raise CommandError(f"failed to read {path}: {error}") from None


class LocalCluster:
    """An open, locked cluster directory. The lock is released by `close` or when the process exits."""

    def __init__(self, directory: Path, nodes: int, port: int, *, https: bool = False) -> None:
        """Create or open the directory for this number of nodes. Raises CommandError."""
        if nodes not in NODE_COUNTS:
            raise CommandError(f"--nodes {nodes}: a cluster must have {_join_with_or(NODE_COUNTS)} nodes", EXIT_USAGE)
        if not 1 <= port <= 65536 - 2 * nodes:
            raise CommandError(
                f"--port {port}: must be from 1 to {65536 - 2 * nodes}, because the cluster uses {2 * nodes} "
                "consecutive ports",
                EXIT_USAGE,
            )
        self.directory = directory
        self.nodes = nodes
        self.https: LocalHttps | None = None  # set by write_node_files
        self.members = [
            Member(
                f"n{i + 1}",
                port + i,
                port + nodes + i,
                directory.resolve() / f"n{i + 1}",
                "https" if https else "http",
            )
            for i in range(nodes)
        ]
        self._lock = self._open()
        try:
            self.state = self._read_state()
            self.operator_key = self._operator_key()
        except BaseException:
            self.close()
            raise

    @property
    def environment_path(self) -> Path:
        return self.directory / "env"

    def close(self) -> None:
        os.close(self._lock)

    def save(self) -> None:
        """Write `cluster.json`."""
        write_private(self.directory / "cluster.json", msgspec.json.encode(self.state).decode() + "\n")

    def write_node_files(self) -> None:
        """Create each node's directory and write its configuration file."""
        if not (self.directory / ".gitignore").exists():
            write_private(self.directory / ".gitignore", "*\n")
        if self.members[0].scheme == "https":
            self.https = local_https(self.directory)
        for member in self.members:
            member.folder.mkdir(mode=0o700, exist_ok=True)
            write_private(member.config_path, self._node_toml(member))

    def nodes_without_wal(self) -> list[str]:
        """Return the IDs of the nodes whose WAL is missing, or [] if the cluster is not bootstrapped yet."""
        if self.state.cluster_id is None:
            return []
        return [member.id for member in self.members if not (member.data / WAL_FOLDER).exists()]

    def cluster_ids(self) -> dict[str, str]:
        """Map each node ID to the cluster ID in its data directory, omitting nodes that have none."""
        return {member.id: found for member in self.members if (found := cluster_of(member.data)) is not None}

    def busy_ports(self) -> list[int]:
        """Return the cluster's ports that are already in use."""
        ports = [member.port for member in self.members] + [member.peer_port for member in self.members]
        return [port for port in ports if not _is_free(port)]

    def _open(self) -> int:
        with opening(self.directory):
            other_files = [
                entry.name for entry in self.directory.iterdir() if not entry.name.startswith(("lock", "cluster.json"))
            ]
            if other_files and not (self.directory / "cluster.json").exists():
                raise CommandError(
                    f"{self.directory} is not a cluster directory and is not empty "
                    f"({', '.join(sorted(other_files)[:3])}); pass an empty or new directory with --data"
                )
            descriptor = os.open(self.directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            owner = os.read(descriptor, 20).decode().strip() or "unknown"
            os.close(descriptor)
            raise AlreadyRunningError(
                f"`runstate up` is already running in {self.directory} (process {owner}); stop it, or pass another "
                "directory with --data"
            ) from None
        os.ftruncate(descriptor, 0)
        os.write(descriptor, f"{os.getpid()}\n".encode())
        return descriptor

    def _read_state(self) -> State:
        if (state := read_state(self.directory)) is None:
            self.state = State(nodes=self.nodes)
            self.save()
            return self.state
        if state.nodes != self.nodes:
            raise CommandError(
                f"{self.directory} holds a {state.nodes}-node cluster: omit --nodes, or start a new "
                f"{self.nodes}-node cluster with another --data directory. Add --restore to start it from a backup of "
                "this one"
            )
        return state

    def _operator_key(self) -> str:
        path = self.directory / "operator.key"
        if path.exists():
            return read_key_file(path)
        key = "rsop_" + secrets.token_urlsafe(32)
        write_private(path, key + "\n")
        return key

    def _node_toml(self, member: Member) -> str:
        low, high = _ELECTION_TIMEOUT_MS
        lines = [
            "# Written by `runstate up` at each start.",
            f"id = {_toml(member.id)}",
            f"listen = {_toml(f'{HOST}:{member.port}')}",
            f"data = {_toml(str(member.data))}",
            f"operator_key_file = {_toml(str(self.directory.resolve() / 'operator.key'))}",
            f"election_timeout_ms = [{low}, {high}]",
            "local = true",
            *(
                [f"https_certificate = {_toml(str(https.certificate))}", f"https_key = {_toml(str(https.key))}"]
                if (https := self.https)
                else []
            ),
            *(f"{name} = {mib}" for name, mib in _DISK_MIB.items()),
            "",
            "[peers]",
            *(f"{other.id} = {_toml(other.peer_address)}" for other in self.members),
        ]
        return "\n".join(lines) + "\n"


def free_block(start: int, nodes: int) -> int | None:
    """Find `2 * nodes` consecutive free ports, searching from `start` in steps of ten. Return the first, or None."""
    for port in range(start, 65536 - 2 * nodes, 10):
        if all(_is_free(port + i) for i in range(2 * nodes)):
            return port
    return None


def _is_free(port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        # Bind as the server does, so that a port with connections in TIME_WAIT counts as free.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True


def _toml(text: str) -> str:
    # A JSON string is a valid TOML basic string unless it has escaped surrogate pairs, hence ensure_ascii=False.
    return json.dumps(text, ensure_ascii=False)


def _join_with_or(numbers: tuple[int, ...]) -> str:
    return ", ".join(str(number) for number in numbers[:-1]) + f" or {numbers[-1]}"
