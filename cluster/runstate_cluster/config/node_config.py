"""The options of one node: declared once, read from flags, environment and file.

Every field of `NodeConfig` is one option. Its name gives the key in the file (`peer_listen`), the flag
(`--peer-listen`) and the variable (`RUNSTATE_NODE_PEER_LISTEN`); its annotation gives the type, what `--help` and the
reference say about it, and an example. Nothing else lists the options.

Invariants: a `NodeConfig` that `load` returned has passed every rule of `runstate_cluster.config.node_config`; its paths are absolute.
A flag wins over the environment, the environment over the file. An empty variable counts as unset.
It must never read a clock, open a socket or create a file, and it never holds a secret, only the path of one.

What a node's options must satisfy, apart from their types.

Each rule yields the option it speaks about and a sentence that says what is right. All rules are judged, so that an
operator sees every problem at once. Rules read the configuration and look whether named files exist; they change
nothing.
"""

import os
import re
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

_NODE_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")
_ADDRESS = "must be host:port with a port from 1 to 65535 (an IPv6 host in brackets)"

# Two missed heartbeats are ordinary on a busy machine; a node that stood for election then would unseat good leaders.
MIN_HEARTBEATS_PER_ELECTION = 4

CLIENTS_MAX = 1_000_000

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
    """Whether a node can have this id: it stands in file names, certificates and the log."""
    return _NODE_ID.fullmatch(text) is not None


def find_violations(config: "NodeConfig") -> list[tuple[str, str]]:
    """Every (option, what is right) that this configuration breaks; empty when it is good."""
    return [
        *_identity(config),
        *_addresses(config),
        *_https(config),
        *_clients(config),
        *_tls(config),
        *_timing(config),
        *_disk(config),
        *_backups(config),
        *_files(config),
    ]


def _identity(config: "NodeConfig") -> Violations:
    if not is_node_id(config.id):
        yield "id", "must be 1 to 63 letters, digits, - and _, starting with a letter or digit"
    for name in config.peers:
        if not is_node_id(name):
            yield "peers", f"{name!r} is no node id: 1 to 63 letters, digits, - and _"
    if config.id not in config.peers:
        members = ", ".join(config.peers) or "nobody"
        yield "peers", f"must list this node, {config.id!r}, as well as the others; it lists {members}"
    if len(config.peers) % 2 == 0 or len(config.peers) > 7:
        yield "peers", f"must list 1, 3, 5 or 7 members, not {len(config.peers)}: an even one adds no safety"


def _addresses(config: "NodeConfig") -> Violations:
    if parse_address(config.listen) is None:
        yield "listen", _ADDRESS
    elif not config.advertise:
        yield "advertise", f"is needed, since {config.listen} is no address that clients can use: http://HOST:PORT"
    url = parse_url(config.advertise)
    if config.advertise and (url is None or url.path or url.query or url.fragment):
        yield "advertise", "must be http://HOST:PORT or https://HOST:PORT, with nothing behind it"
    for name, address in config.peers.items():
        if parse_address(address) is None:
            yield "peers", f"the address of {name}, {address!r}, {_ADDRESS}"
    if len(set(config.peers.values())) != len(config.peers):
        yield "peers", "must have a different address for each member"
    if config.peer_listen and parse_address(config.peer_listen) is None:
        yield "peer_listen", _ADDRESS
    elif config.peer_listen and config.peer_listen == config.listen:
        yield "peer_listen", "must differ from listen: clients and members are served on different ports"


def _https(config: "NodeConfig") -> Violations:
    if (config.https_certificate is None) != (config.https_key is None):
        missing = "https_certificate" if config.https_certificate is None else "https_key"
        yield missing, "is needed as well: https_certificate and https_key go together"
    elif config.https_certificate is not None and config.advertise.startswith("http://"):
        yield "advertise", "must begin with https://, for clients are served over TLS (https_certificate)"


def _clients(config: "NodeConfig") -> Violations:
    for name in ("rate_of_key", "rate_of_space", "rate_of_node", "polls_of_key", "connections_of_address"):
        if not 0 <= getattr(config, name) <= CLIENTS_MAX:
            yield name, f"must be 0, for any number, or up to {CLIENTS_MAX}"
    if not 1 <= config.connections <= CLIENTS_MAX:
        yield "connections", f"must be 1 to {CLIENTS_MAX}"


def _tls(config: "NodeConfig") -> Violations:
    paths = {"tls_ca": config.tls_ca, "tls_certificate": config.tls_certificate, "tls_key": config.tls_key}
    missing = [name for name, path in paths.items() if path is None]
    if 0 < len(missing) < len(paths):
        yield missing[0], "is needed as well: tls_ca, tls_certificate and tls_key go together"
    if len(missing) < len(paths) or config.allow_plaintext_peers:
        return
    listens = {f"the address {config.peer_listen}": ("peer_listen", config.peer_listen)}
    peers = {f"the address of {name}, {text},": ("peers", text) for name, text in config.peers.items()}
    for what, (option, text) in {**peers, **listens}.items():
        address = parse_address(text)
        if address is not None and not is_loopback(address[0]):
            yield (
                option,
                f"{what} is not loopback: give tls_ca, tls_certificate and tls_key, "
                "or set allow_plaintext_peers when nobody else can reach that network",
            )
            return


def _timing(config: "NodeConfig") -> Violations:
    shortest, longest = config.election_timeout_ms
    if config.heartbeat_ms < 1:
        yield "heartbeat_ms", "must be 1 or more"
    if config.log_kept_entries < 0:
        yield "log_kept_entries", "must be 0 or more"
    if shortest >= longest:
        yield "election_timeout_ms", "the first must be smaller than the second, or all stand for election at once"
    if longest > 60_000:
        yield "election_timeout_ms", "must be at most 60000"
    if shortest < MIN_HEARTBEATS_PER_ELECTION * config.heartbeat_ms:
        least = MIN_HEARTBEATS_PER_ELECTION * config.heartbeat_ms
        yield "election_timeout_ms", f"the first must be at least {MIN_HEARTBEATS_PER_ELECTION} heartbeats, {least}"


def _disk(config: "NodeConfig") -> Violations:
    low, ballast, stop, size = (
        config.disk_low_mib,
        config.disk_ballast_mib,
        config.disk_stop_mib,
        config.ballast_size_mib,
    )
    if stop < 1:
        yield "disk_stop_mib", "must be 1 or more: a full file system can neither go on nor start"
    if ballast <= stop:
        yield "disk_ballast_mib", f"must be more than disk_stop_mib, {stop}"
    if low <= ballast:
        yield "disk_low_mib", f"must be more than disk_ballast_mib, {ballast}"
    if size < 0:
        yield "ballast_size_mib", "must be 0 or more"
    elif ballast + size > low:
        yield "ballast_size_mib", f"must be at most {low - ballast}, or giving it up would let new work in again"


def _backups(config: "NodeConfig") -> Violations:
    if not 1 <= config.backup_minutes <= 525_600:
        yield "backup_minutes", "must be 1 to 525600, a year"
    if config.backups_kept < 1:
        yield "backups_kept", "must be 1 or more"
    # One that is not there, because a mount failed, is no reason not to serve: the node says so while it runs.
    if config.backup_directory is not None and config.backup_directory.is_file():
        yield "backup_directory", "must be a directory"


def _files(config: "NodeConfig") -> Violations:
    for name in _FILES:
        path: Path | None = getattr(config, name)
        if path is None:
            continue
        if not path.is_file():
            yield name, "there is no such file"
        elif not os.access(path, os.R_OK):
            yield name, "must be readable by the user that runs the node"
    if config.data.exists() and not config.data.is_dir():
        yield "data", "must be a directory"


def _option(description: str, example: str) -> Meta:
    return Meta(description=description, examples=[example])


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """What one node needs to know before it starts. Made by `load`; tests may construct it directly."""

    id: Annotated[str, _option("stable name of this node, never an address", "n1")]
    listen: Annotated[str, _option("address on which clients are served", "0.0.0.0:7070")]
    advertise: Annotated[
        str,
        _option(
            "URL under which clients reach this node; default: the address of listen, with https:// if there is a "
            "https_certificate",
            "https://10.0.0.1:7070",
        ),
    ] = ""
    peers: Annotated[
        dict[str, str],
        _option("all members with the address of each for the other members, itself included", "n1=10.0.0.1:7080,…"),
    ]
    peer_listen: Annotated[
        str, _option("address on which the other members are heard; default: the own entry of peers", "0.0.0.0:7080")
    ] = ""
    data: Annotated[Path, _option("directory that holds the journal; one node, one directory", "/var/lib/runstate")]
    operator_key_file: Annotated[
        Path | None,
        _option("file with the operator key; without it the operator API is closed", "/etc/runstate/operator.key"),
    ] = None
    metrics_key_file: Annotated[
        Path | None,
        _option(
            "file with a key that `/metrics` asks for, and then names spaces, queues, quotas, pools and budgets; "
            "without it anybody may read them, and they name none",
            "/etc/runstate/metrics.key",
        ),
    ] = None
    https_certificate: Annotated[
        Path | None,
        _option(
            "certificate that clients see, with those between it and its authority; it names the host of advertise; "
            "without it clients are served plain HTTP",
            "/etc/runstate/n1-https.pem",
        ),
    ] = None
    https_key: Annotated[Path | None, _option("private key of https_certificate", "/etc/runstate/n1-https.key")] = None
    rate_of_key: Annotated[
        int,
        _option(
            "requests a second that this node takes of one API key, 5 seconds' worth at once; 0 for any number; "
            "renewals and hand-backs are always taken",
            "500",
        ),
    ] = 20_000
    rate_of_space: Annotated[int, _option("the same of all keys of a space together", "2000")] = 20_000
    rate_of_node: Annotated[int, _option("the same of all spaces together", "5000")] = 0
    polls_of_key: Annotated[
        int, _option("requests of one API key that may wait at this node at once; 0 for any number", "1000")
    ] = 10_000
    connections: Annotated[int, _option("connections of clients that this node holds at most", "20000")] = 20_000
    connections_of_address: Annotated[
        int,
        _option(
            "of them from one address, or one /64 network of IPv6; 0 for any number, where all come through a proxy",
            "1000",
        ),
    ] = 10_000
    tls_ca: Annotated[
        Path | None,
        _option("certificate of the authority that signed the members' certificates", "/etc/runstate/ca.pem"),
    ] = None
    tls_certificate: Annotated[
        Path | None,
        _option("certificate of this node for the other members; it names the node's id", "/etc/runstate/n1.pem"),
    ] = None
    tls_key: Annotated[Path | None, _option("private key of tls_certificate", "/etc/runstate/n1.key")] = None
    allow_plaintext_peers: Annotated[
        bool,
        _option(
            "talk to other members without TLS on addresses that are not loopback: anyone there can forge the log",
            "true",
        ),
    ] = False
    election_timeout_ms: Annotated[
        tuple[int, int],
        _option(
            "shortest and longest time in milliseconds without a leader before a node stands for election", "500,1000"
        ),
    ] = (500, 1000)
    heartbeat_ms: Annotated[int, _option("time in milliseconds between two heartbeats of the leader", "50")] = 50
    log_kept_entries: Annotated[
        int,
        _option(
            "log entries kept behind the image for members that are a little slow; one that needs more gets an image",
            "10000",
        ),
    ] = 10_000
    disk_low_mib: Annotated[
        int,
        _option("free MiB on the disk of `data` below which new work is refused; give all members the same", "1024"),
    ] = 1024
    disk_ballast_mib: Annotated[
        int, _option("free MiB below which the ballast is given up, to make room for renewals and hand-backs", "512")
    ] = 512
    disk_stop_mib: Annotated[
        int, _option("free MiB below which the node stops, before the file system is full, and does not start", "256")
    ] = 256
    ballast_size_mib: Annotated[
        int, _option("MiB of `data/ballast`, a file that only keeps room; 0 for none", "256")
    ] = 256
    backup_directory: Annotated[
        Path | None,
        _option(
            "directory that gets a backup of the cluster now and then; nodes that share it take turns",
            "/backup/runstate",
        ),
    ] = None
    backup_minutes: Annotated[int, _option("time in minutes between two backups there", "60")] = 60
    backups_kept: Annotated[int, _option("how many backups are kept there, the newest ones", "48")] = 48
    local: Annotated[bool, _option("all members run on this machine: tell each other the process id", "true")] = False
    log_level: Annotated[
        Literal["debug", "info", "warning", "error"], _option("least severe lines that are logged", "info")
    ] = "info"
    log_format: Annotated[
        Literal["console", "json"], _option("how they are written: for people, or a JSON object a line", "json")
    ] = "console"
    clock_skew_ms: Annotated[int, _option("for tests: milliseconds added to the wall clock", "0")] = 0
    failpoints: Annotated[
        list[str], _option("for tests: named faults to switch on", "journal.before_commit=fail@2")
    ] = []
    journal_archive: Annotated[
        Path | None, _option("for checkers: directory that gets a copy of every entry", "/var/lib/runstate-archive")
    ] = None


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
    """A checked configuration. origins: where each value came from, by option; "default" and "derived" for the rest."""

    config: NodeConfig
    origins: Mapping[str, str]


def load(path: str | Path | None, environ: Mapping[str, str], flags: Mapping[str, object]) -> NodeConfig:
    """The configuration that `configured` gives."""
    return load_with_origins(path, environ, flags).config


def load_with_origins(path: str | Path | None, environ: Mapping[str, str], flags: Mapping[str, object]) -> LoadedConfig:
    """Read the options of a node and check them.

    path: a TOML file, or None for the one that `RUNSTATE_NODE_CONFIG` names, or none at all.
    environ: usually `os.environ`. flags: by option name; None means not given; text is read as in the environment.
    Returns a checked configuration. Raises ConfigError with every problem that was found.
    Relative paths belong to the file's folder when they come from the file, else to the working directory.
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
                f"{name} is not set: {option.description} (for example {option.example}); "
                f"give {option.flag}, {option.variable} or {name} in the file"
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
    """Fill in what follows from other options; what does not follow is left empty, and a rule names it."""
    advertise, peer_listen = config.advertise, config.peer_listen
    if not advertise and (address := parse_address(config.listen)) and not is_wildcard(address[0]):
        advertise = f"{'http' if config.https_certificate is None else 'https'}://{config.listen}"
    if not peer_listen:
        peer_listen = config.peers.get(config.id, "")
    return msgspec.structs.replace(config, advertise=advertise.rstrip("/"), peer_listen=peer_listen)
