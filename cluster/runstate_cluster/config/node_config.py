"""Declare, load and validate a node's options.

Each field of `NodeConfig` is one option, and nothing else lists them. Its name gives the TOML key (`peer_listen`), the
flag (`--peer-listen`) and the environment variable (`RUNSTATE_NODE_PEER_LISTEN`). Its annotation gives the type, the
help text and an example.

A flag overrides the environment, which overrides the file. An empty variable counts as unset. A configuration returned
by `load` has absolute paths and has passed `find_violations`, which reports all problems at once.

This module never reads a clock, opens a socket or creates a file. Options hold the paths of secrets, never the secrets.
"""

import os
import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_type_hints

import msgspec
from msgspec import Meta

from runstate_cluster.config.addresses import is_loopback, is_wildcard, parse_address, parse_url
from runstate_cluster.config.options import (
    CONFIG_FILE_VARIABLE,
    ConfigError,
    Option,
    RawValue,
    convert,
    from_environment,
    from_file,
    show,
)
from runstate_statemachine.core.cluster_record import MEMBERS_MAX
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, LOWEST_SERVED_LEVEL

_NODE_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")
_ADDRESS = "must be host:port with a port from 1 to 65535 (an IPv6 host in brackets)"

# A busy machine often misses two heartbeats. Starting an election that early would depose healthy leaders.
MIN_HEARTBEATS_PER_ELECTION = 4

CLIENTS_MAX = 1_000_000
MEMORY_LIMIT_MIN_MIB = 128  # below this, an empty node would reject work

_FILES = (
    "operator_key_file",
    "metrics_key_file",
    "https_certificate",
    "https_key",
    "tls_ca",
    "tls_certificate",
    "tls_key",
)

Violations = Iterator[tuple[str, str]]


def is_node_id(text: str) -> bool:
    """Return whether the text is a valid node ID. IDs appear in file names, certificates and the log."""
    return _NODE_ID.fullmatch(text) is not None


def find_violations(config: NodeConfig) -> list[tuple[str, str]]:
    """Return (option, requirement) for every rule that the configuration violates."""
    return [
        *_identity(config),
        *_addresses(config),
        *_https(config),
        *_clients(config),
        *_tls(config),
        *_timing(config),
        *_disk(config),
        *_memory(config),
        *_backups(config),
        *_level(config),
        *_files(config),
    ]


def _identity(config: NodeConfig) -> Violations:
    if not is_node_id(config.id):
        yield "id", "must be 1 to 63 letters, digits, - and _, starting with a letter or digit"
    for name in config.peers:
        if not is_node_id(name):
            yield "peers", f"{name!r} is not a valid node ID: use 1 to 63 letters, digits, - and _"
    if config.id not in config.peers:
        members = ", ".join(config.peers) or "no members"
        yield "peers", f"must list this node, {config.id!r}, as well as the others; it lists {members}"
    if len(config.peers) > MEMBERS_MAX:
        yield "peers", f"must list at most {MEMBERS_MAX} members, not {len(config.peers)}"


def _addresses(config: NodeConfig) -> Violations:
    if parse_address(config.listen) is None:
        yield "listen", _ADDRESS
    elif not config.advertise:
        yield "advertise", f"is required, because clients cannot connect to {config.listen}: set it to http://HOST:PORT"
    url = parse_url(config.advertise)
    if config.advertise and (url is None or url.path or url.query or url.fragment):
        yield "advertise", "must be http://HOST:PORT or https://HOST:PORT, without a path, query or fragment"
    for name, address in config.peers.items():
        if parse_address(address) is None:
            yield "peers", f"the address of {name}, {address!r}, {_ADDRESS}"
    if len(set(config.peers.values())) != len(config.peers):
        yield "peers", "must have a different address for each member"
    if config.peer_listen and parse_address(config.peer_listen) is None:
        yield "peer_listen", _ADDRESS
    elif config.peer_listen and config.peer_listen == config.listen:
        yield "peer_listen", "must differ from listen: clients and members are served on different ports"


def _https(config: NodeConfig) -> Violations:
    if (config.https_certificate is None) != (config.https_key is None):
        missing = "https_certificate" if config.https_certificate is None else "https_key"
        yield missing, "is also required: set https_certificate and https_key together"
    elif config.https_certificate is not None and config.advertise.startswith("http://"):
        yield "advertise", "must start with https://, because https_certificate is set"


def _clients(config: NodeConfig) -> Violations:
    for name in ("rate_of_key", "rate_of_space", "rate_of_node", "polls_of_key", "connections_of_address"):
        if not 0 <= getattr(config, name) <= CLIENTS_MAX:
            yield name, f"must be between 0 (no limit) and {CLIENTS_MAX}"
    if not 1 <= config.connections <= CLIENTS_MAX:
        yield "connections", f"must be 1 to {CLIENTS_MAX}"


def _tls(config: NodeConfig) -> Violations:
    paths = {"tls_ca": config.tls_ca, "tls_certificate": config.tls_certificate, "tls_key": config.tls_key}
    missing = [name for name, path in paths.items() if path is None]
    if 0 < len(missing) < len(paths):
        yield missing[0], "is also required: set tls_ca, tls_certificate and tls_key together"
    if len(missing) < len(paths) or config.allow_plaintext_peers:
        return
    listens = {f"the address {config.peer_listen}": ("peer_listen", config.peer_listen)}
    peers = {f"the address of {name}, {text},": ("peers", text) for name, text in config.peers.items()}
    for what, (option, text) in {**peers, **listens}.items():
        address = parse_address(text)
        if address is not None and not is_loopback(address[0]):
            yield (
                option,
                f"{what} is not loopback: set tls_ca, tls_certificate and tls_key, or set allow_plaintext_peers if "
                "the network is trusted",
            )
            return


def _timing(config: NodeConfig) -> Violations:
    shortest, longest = config.election_timeout_ms
    if config.heartbeat_ms < 1:
        yield "heartbeat_ms", "must be 1 or more"
    if config.log_kept_entries < 0:
        yield "log_kept_entries", "must be 0 or more"
    if shortest >= longest:
        yield "election_timeout_ms", "the minimum must be less than the maximum, or all nodes start elections at once"
    if longest > 60_000:
        yield "election_timeout_ms", "must be at most 60000"
    if shortest < MIN_HEARTBEATS_PER_ELECTION * config.heartbeat_ms:
        least = MIN_HEARTBEATS_PER_ELECTION * config.heartbeat_ms
        yield (
            "election_timeout_ms",
            (f"the minimum must be at least {MIN_HEARTBEATS_PER_ELECTION} heartbeats ({least} ms)"),
        )


def _disk(config: NodeConfig) -> Violations:
    low, ballast, stop, size = (
        config.disk_low_mib,
        config.disk_ballast_mib,
        config.disk_stop_mib,
        config.ballast_size_mib,
    )
    if stop < 1:
        yield "disk_stop_mib", "must be 1 or more: a node cannot run or start on a full file system"
    if ballast <= stop:
        yield "disk_ballast_mib", f"must be more than disk_stop_mib, {stop}"
    if low <= ballast:
        yield "disk_low_mib", f"must be more than disk_ballast_mib, {ballast}"
    if size < 0:
        yield "ballast_size_mib", "must be 0 or more"
    elif ballast + size > low:
        yield (
            "ballast_size_mib",
            (f"must be at most {low - ballast}, or deleting the ballast would let the node accept new work again"),
        )


def _memory(config: NodeConfig) -> Violations:
    if config.memory_limit_mib and config.memory_limit_mib < MEMORY_LIMIT_MIN_MIB:
        yield "memory_limit_mib", f"must be 0 (detected limits only) or at least {MEMORY_LIMIT_MIN_MIB}"


def _backups(config: NodeConfig) -> Violations:
    if not 1 <= config.backup_minutes <= 525_600:
        yield "backup_minutes", "must be 1 to 525600 (one year)"
    if config.backups_kept < 1:
        yield "backups_kept", "must be 1 or more"
    # A missing directory, as after a failed mount, must not prevent startup. The node logs it while running.
    if config.backup_directory is not None and config.backup_directory.is_file():
        yield "backup_directory", "must be a directory"
    if config.backup_filter is not None:
        if config.backup_directory is None:
            yield "backup_filter", "applies only to scheduled backups, so it needs backup_directory"
        if not _is_command(config.backup_filter):
            yield "backup_filter", "must be a command with its arguments, in which every quote is closed"


def _level(config: NodeConfig) -> Violations:
    if config.max_feature_level and config.max_feature_level < LOWEST_SERVED_LEVEL:
        yield "max_feature_level", f"must be 0 (no limit) or at least {LOWEST_SERVED_LEVEL}, the lowest level served"


def _is_command(text: str) -> bool:
    try:
        return bool(shlex.split(text))
    except ValueError:
        return False


def _files(config: NodeConfig) -> Violations:
    for name in _FILES:
        path: Path | None = getattr(config, name)
        if path is None:
            continue
        if not path.is_file():
            yield name, "no such file"
        elif not os.access(path, os.R_OK):
            yield name, "must be readable by the user that runs the node"
    if config.data.exists() and not config.data.is_dir():
        yield "data", "must be a directory"


def _option(description: str, example: str) -> Meta:
    return Meta(description=description, examples=[example])


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A node's options. Created by `load`; tests may construct it directly."""

    id: Annotated[str, _option("permanent ID of this node, independent of its address", "n1")]
    listen: Annotated[str, _option("address to listen on for client requests", "0.0.0.0:7070")]
    advertise: Annotated[
        str,
        _option(
            "URL that clients use to reach this node; defaults to the `listen` address, with https:// if "
            "`https_certificate` is set",
            "https://10.0.0.1:7070",
        ),
    ] = ""
    peers: Annotated[
        dict[str, str],
        _option(
            "ID and peer address of every member, including this node; members that are added later need not be listed",
            "n1=10.0.0.1:7080,…",
        ),
    ]
    peer_listen: Annotated[
        str,
        _option("address to listen on for peer traffic; defaults to this node's address in `peers`", "0.0.0.0:7080"),
    ] = ""
    data: Annotated[
        Path, _option("data directory for the WAL and snapshots; each node needs its own", "/var/lib/runstate")
    ]
    operator_key_file: Annotated[
        Path | None,
        _option(
            "file that contains the operator key; without it the operator API is disabled", "/etc/runstate/operator.key"
        ),
    ] = None
    metrics_key_file: Annotated[
        Path | None,
        _option(
            "file that contains a key required to read `/metrics`; with it, metrics include the names of spaces, "
            "queues, quotas, pools and budgets; without it, metrics are public and omit those names",
            "/etc/runstate/metrics.key",
        ),
    ] = None
    https_certificate: Annotated[
        Path | None,
        _option(
            "HTTPS certificate for the host in `advertise`, followed by any intermediate certificates; without it "
            "the node serves plain HTTP",
            "/etc/runstate/n1-https.pem",
        ),
    ] = None
    https_key: Annotated[Path | None, _option("private key for `https_certificate`", "/etc/runstate/n1-https.key")] = (
        None
    )
    rate_of_key: Annotated[
        int,
        _option(
            "rate limit per API key on this node, in requests per second, with a burst of 5 seconds' worth; 0 "
            "disables it; lease renewals, releases, acks and nacks are exempt",
            "500",
        ),
    ] = 20_000
    rate_of_space: Annotated[
        int, _option("rate limit per space on this node, in requests per second; 0 disables it", "2000")
    ] = 20_000
    rate_of_node: Annotated[
        int, _option("rate limit for all spaces together on this node, in requests per second; 0 disables it", "5000")
    ] = 0
    polls_of_key: Annotated[
        int, _option("maximum concurrent long polls per API key on this node; 0 means no limit", "1000")
    ] = 10_000
    connections: Annotated[int, _option("maximum client connections to this node", "20000")] = 20_000
    connections_of_address: Annotated[
        int,
        _option(
            "maximum client connections from one IP address or IPv6 /64 network; 0 means no limit, for use behind a "
            "proxy",
            "1000",
        ),
    ] = 10_000
    tls_ca: Annotated[
        Path | None,
        _option("CA certificate used to verify peers (mTLS)", "/etc/runstate/ca.pem"),
    ] = None
    tls_certificate: Annotated[
        Path | None,
        _option("this node's peer certificate (mTLS); its DNS name must be the node ID", "/etc/runstate/n1.pem"),
    ] = None
    tls_key: Annotated[Path | None, _option("private key for `tls_certificate`", "/etc/runstate/n1.key")] = None
    allow_plaintext_peers: Annotated[
        bool,
        _option(
            "allow peer traffic without TLS on non-loopback addresses; anyone on that network can then forge log "
            "entries",
            "true",
        ),
    ] = False
    election_timeout_ms: Annotated[
        tuple[int, int],
        _option(
            "minimum and maximum time without a leader before a node starts an election, in milliseconds", "500,1000"
        ),
    ] = (500, 1000)
    heartbeat_ms: Annotated[int, _option("interval between the leader's heartbeats, in milliseconds", "50")] = 50
    log_kept_entries: Annotated[
        int,
        _option(
            "log entries retained after compaction for lagging followers; a follower that is further behind receives "
            "a snapshot",
            "10000",
        ),
    ] = 10_000
    disk_low_mib: Annotated[
        int,
        _option(
            "free space on the `data` disk, in MiB, below which new work is rejected; use the same value on all "
            "members",
            "1024",
        ),
    ] = 1024
    disk_ballast_mib: Annotated[
        int,
        _option(
            "free space, in MiB, below which the ballast file is deleted to leave space for lease renewals, "
            "releases, acks and nacks",
            "512",
        ),
    ] = 512
    disk_stop_mib: Annotated[
        int, _option("free space, in MiB, below which the node stops and refuses to start", "256")
    ] = 256
    ballast_size_mib: Annotated[
        int,
        _option("size of the `ballast` file that reserves space in the data directory, in MiB; 0 disables it", "256"),
    ] = 256
    memory_limit_mib: Annotated[
        int,
        _option(
            "memory, in MiB, that the node tries to stay within by rejecting new work; lower cgroup, process and "
            "machine limits still apply; 0 uses only those",
            "4096",
        ),
    ] = 0
    backup_directory: Annotated[
        Path | None,
        _option(
            "directory for scheduled backups; if nodes share it, only one of them writes each backup",
            "/backup/runstate",
        ),
    ] = None
    backup_filter: Annotated[
        str | None,
        _option(
            "command that reads each scheduled backup on standard input and writes what is stored instead, for example "
            "to encrypt it; runs without a shell",
            "age -R /etc/runstate/recipients",
        ),
    ] = None
    backup_minutes: Annotated[int, _option("interval between scheduled backups, in minutes", "60")] = 60
    backups_kept: Annotated[int, _option("number of scheduled backups to keep; older ones are deleted", "48")] = 48
    max_feature_level: Annotated[
        int,
        _option(
            "highest feature level to which this node lets the cluster rise, so that an upgrade can still be rolled "
            "back; it never lowers the level; 0 means no limit",
            str(LOWEST_SERVED_LEVEL),
        ),
    ] = 0
    local: Annotated[
        bool, _option("all members run on this machine and report their process IDs to each other", "true")
    ] = False
    log_level: Annotated[
        Literal["debug", "info", "warning", "error"], _option("minimum severity of log messages", "info")
    ] = "info"
    log_format: Annotated[
        Literal["console", "json"],
        _option("log format: `console` for readable text, or `json` for one object per line", "json"),
    ] = "console"
    clock_skew_ms: Annotated[int, _option("for tests: milliseconds added to the wall clock", "0")] = 0
    failpoints: Annotated[list[str], _option("for tests: failpoints to enable", "journal.before_commit=fail@2")] = []
    journal_archive: Annotated[
        Path | None,
        _option("for tests: directory that receives a copy of every committed log entry", "/var/lib/runstate-archive"),
    ] = None

    @property
    def reported_feature_level(self) -> int:
        """The highest feature level that this node's build supports and its options allow."""
        return min(self.max_feature_level or FEATURE_LEVEL, FEATURE_LEVEL)


def _declared_options() -> dict[str, Option]:
    hints = get_type_hints(NodeConfig, include_extras=True)
    options = {}
    for field in msgspec.structs.fields(NodeConfig):
        kind, meta = get_args(hints[field.name])
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        options[field.name] = Option(field.name, kind, default, meta.description, meta.examples[0])
    return options


OPTIONS: Mapping[str, Option] = _declared_options()


class LoadedConfig(msgspec.Struct, frozen=True):
    """A validated configuration. `origins` maps each option to its source, or to "default" or "derived"."""

    config: NodeConfig
    origins: Mapping[str, str]


def load(path: str | Path | None, environ: Mapping[str, str], flags: Mapping[str, object]) -> NodeConfig:
    """Like `load_with_origins`, but return only the configuration."""
    return load_with_origins(path, environ, flags).config


def load_with_origins(path: str | Path | None, environ: Mapping[str, str], flags: Mapping[str, object]) -> LoadedConfig:
    """Read and validate a node's options.

    Relative paths in the file are resolved against the file's directory, and others against the working directory.

    Args:
        path: A TOML file. If None, the file named by `RUNSTATE_NODE_CONFIG` is used, if any.
        environ: Usually `os.environ`.
        flags: Values by option name. None means not given, and strings are parsed like environment variables.

    Raises:
        ConfigError: Lists every problem found.
    """
    problems: list[str] = []
    given: dict[str, RawValue] = {}
    file = path or environ.get(CONFIG_FILE_VARIABLE)
    if file:
        given |= from_file(OPTIONS, Path(file), problems)
    given |= from_environment(OPTIONS, environ, problems)
    for name, value in flags.items():
        if value is not None:
            given[name] = RawValue(value, OPTIONS[name].flag, Path.cwd())

    values: dict[str, Any] = {}
    for name, option in OPTIONS.items():
        if name in given:
            try:
                values[name] = convert(option, given[name])
            except ValueError as error:
                problems.append(f"{name} = {show(given[name].value)} ({given[name].origin}): {error}")
        elif option.required:
            problems.append(
                f"{name} is not set: {option.description} (for example {option.example}); set {option.flag}, "
                f"{option.variable} or {name} in the file"
            )
    if problems:
        raise ConfigError("\n".join(problems))
    config = _with_defaults(NodeConfig(**values))

    origins = {name: _origin(option, given.get(name), config) for name, option in OPTIONS.items()}
    problems = [
        f"{name} = {show(getattr(config, name))} ({origins[name]}): {rule}" for name, rule in find_violations(config)
    ]
    if problems:
        raise ConfigError("\n".join(problems))
    return LoadedConfig(config, origins)


def _origin(option: Option, given: RawValue | None, config: NodeConfig) -> str:
    if given is not None:
        return given.origin
    return "default" if getattr(config, option.name) == option.default else "derived"


def _with_defaults(config: NodeConfig) -> NodeConfig:
    """Fill in the options that derive from others. One that cannot be derived stays empty and fails validation."""
    advertise, peer_listen = config.advertise, config.peer_listen
    if not advertise and (address := parse_address(config.listen)) and not is_wildcard(address[0]):
        advertise = f"{'http' if config.https_certificate is None else 'https'}://{config.listen}"
    if not peer_listen:
        peer_listen = config.peers.get(config.id, "")
    return msgspec.structs.replace(config, advertise=advertise.rstrip("/"), peer_listen=peer_listen)
