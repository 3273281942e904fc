"""The options of one node: declared once, read from flags, environment and file.

Every field of `NodeConfig` is one option. Its name gives the key in the file (`peer_listen`), the flag
(`--peer-listen`) and the variable (`RUNSTATE_NODE_PEER_LISTEN`); its annotation gives the type, what `--help` and the
reference say about it, and an example. Nothing else lists the options.

Invariants: a `NodeConfig` that `load` returned has passed every rule of `cluster.config_rules`; its paths are absolute.
A flag wins over the environment, the environment over the file. An empty variable counts as unset.
It must never read a clock, open a socket or create a file, and it never holds a secret, only the path of one.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_type_hints

import msgspec
from msgspec import Meta

from cluster.addresses import is_wildcard, parse_address
from cluster.config_rules import broken_rules
from cluster.options import CONFIG_FILE_VARIABLE, ConfigError, Given, Option, convert, from_environment, from_file, show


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


def _declared() -> dict[str, Option]:
    hints = get_type_hints(NodeConfig, include_extras=True)
    options = {}
    for field in msgspec.structs.fields(NodeConfig):
        kind, meta = get_args(hints[field.name])
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        options[field.name] = Option(field.name, kind, default, meta.description, meta.examples[0])
    return options


OPTIONS: Mapping[str, Option] = _declared()


class Configured(msgspec.Struct, frozen=True):
    """A checked configuration. origins: where each value came from, by option; "default" and "derived" for the rest."""

    config: NodeConfig
    origins: Mapping[str, str]


def load(path: str | Path | None, environ: Mapping[str, str], flags: Mapping[str, object]) -> NodeConfig:
    """The configuration that `configured` gives."""
    return configured(path, environ, flags).config


def configured(path: str | Path | None, environ: Mapping[str, str], flags: Mapping[str, object]) -> Configured:
    """Read the options of a node and check them.

    path: a TOML file, or None for the one that `RUNSTATE_NODE_CONFIG` names, or none at all.
    environ: usually `os.environ`. flags: by option name; None means not given; text is read as in the environment.
    Returns a checked configuration. Raises ConfigError with every problem that was found.
    Relative paths belong to the file's folder when they come from the file, else to the working directory.
    """
    problems: list[str] = []
    given: dict[str, Given] = {}
    file = path or environ.get(CONFIG_FILE_VARIABLE)
    if file:
        given |= from_file(OPTIONS, Path(file), problems)
    given |= from_environment(OPTIONS, environ, problems)
    for name, value in flags.items():
        if value is not None:
            given[name] = Given(value, OPTIONS[name].flag, Path.cwd())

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
        f"{name} = {show(getattr(config, name))} ({origins[name]}): {rule}" for name, rule in broken_rules(config)
    ]
    if problems:
        raise ConfigError("\n".join(problems))
    return Configured(config, origins)


def _origin(option: Option, given: Given | None, config: NodeConfig) -> str:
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
