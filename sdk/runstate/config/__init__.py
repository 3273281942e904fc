"""Resolve a client's settings from its arguments, the environment and the defaults, in that order.

    RUNSTATE_API_KEY        the API key
    RUNSTATE_SPACE_ID       the ID of the space
    RUNSTATE_ENDPOINTS      comma-separated URLs of all nodes; takes precedence over RUNSTATE_BASE_URL
    RUNSTATE_BASE_URL       the URL of one node or a load balancer
    RUNSTATE_DISCOVER_NODES 1 to also use the URLs of the members that the cluster reports
    RUNSTATE_CA_FILE        a private CA certificate to trust in addition to the system's
    RUNSTATE_PROXY          the URL of a forward proxy, or `env` for the standard proxy variables
    RUNSTATE_RUN            the name of the run to join
    RUNSTATE_PAYLOAD_STORE  an fsspec URL or a directory for large values
    RUNSTATE_BUILD          the name of this version of the program, such as its commit
    RUNSTATE_LEFTOVERS      1 to take only the jobs that another build has declined

If the API key or the space is not configured, the client reads them and the endpoints from `./.runstate/env`, which
`runstate up` writes. It ignores that file if a configured key, space or endpoint differs from the file's, so the
settings of two clusters never mix. It never loads the operator key.

Resolving settings sends no request.
"""

from __future__ import annotations

import os
import secrets
import socket
import ssl
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from runstate.config import env_file, forward_proxy
from runstate.config.units import Duration, check_count, parse_duration
from runstate.errors import ConfigError

DEFAULT_ENDPOINT = "http://127.0.0.1:7070"
DEFAULT_RUN = "default"
DEFAULT_TIMEOUT_SECONDS = 30.0
DEFAULT_ATTEMPT_SECONDS = 10.0
GRACE_SECONDS_MAX = 600  # retries must end while the cluster remembers their idempotency keys
NAME_CHARACTERS = 256
DISCOVER_VARIABLE = "RUNSTATE_DISCOVER_NODES"
GRACE_VARIABLE = "RUNSTATE_OUTAGE_GRACE"


@dataclass(frozen=True)
class Options:
    """The options of a client. An option that is None comes from the environment or has its default.

    Attributes:
        api_key: The API key. Defaults to `RUNSTATE_API_KEY`, then to the key in `./.runstate/env`.
        space_id: The ID of the space. Defaults to `RUNSTATE_SPACE_ID`, then to the space in `./.runstate/env`.
        base_url: The URL of one node or a load balancer. Ignored if `endpoints` is set.
        endpoints: The URLs of all nodes, as a sequence or a comma-separated string. Without this or `base_url`, the
            client uses `RUNSTATE_ENDPOINTS`, then `RUNSTATE_BASE_URL`, then the endpoints in `./.runstate/env` if it
            takes its key or space from there, then `http://127.0.0.1:7070`.
        ca_file: The path of a PEM CA certificate to trust in addition to the system's. Defaults to `RUNSTATE_CA_FILE`.
        run: The name of the run to join. Defaults to `RUNSTATE_RUN`, then `default`.
        worker: The name of this worker, 1 to 256 characters. Defaults to `HOSTNAME-PID`, or to a random name for
            `AsyncRunstate`.
        holder: An alias of `worker`.
        timeout: The timeout of one request including its retries, in seconds or as a string such as `"2m"`. Defaults to
            30 seconds, or to `request_timeout_ms` if that is longer. Work that has `outage_grace` then waits until its
            grace ends.
        request_timeout_ms: The maximum timeout of one attempt, in milliseconds. Defaults to 10,000. The first attempt
            gets at most 2.5 seconds, and each retry gets twice as long, up to this maximum. With `retries=0`, the only
            attempt gets all of it.
        retries: The maximum number of retries of one request. By default, only `timeout` limits them.
        payload_store: Where to keep the values that are too large for the cluster: an fsspec URL such as
            `"s3://bucket/prefix"`, or the path of a directory. Every process of the run must be able to read and write
            it. Defaults to `RUNSTATE_PAYLOAD_STORE`, then to no store.
        proxy: The forward proxy for requests to the cluster: a URL such as `"http://user:password@proxy:3128"`, `"env"`
            to follow `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`, or `"none"` to connect directly. Defaults
            to `RUNSTATE_PROXY`, then to `"none"`.
        discover_nodes: Whether to also use the URLs that the cluster's members advertise, so that the client keeps
            working when its `endpoints` are replaced. Leave it off if clients reach the nodes only through a reverse
            proxy. Defaults to `RUNSTATE_DISCOVER_NODES` (`1` or `0`), then to False.
        outage_grace: How long running jobs and `once` calls continue after their lease should have been renewed, while
            the cluster does not respond. If only this process is cut off, another worker can run the same work
            meanwhile. At most 10 minutes. Defaults to `RUNSTATE_OUTAGE_GRACE`, then to 5 minutes for an `agent` and to
            0 for other work.
        build: The name of this version of the program, such as its commit. A durable job that it cannot replay then
            waits for the build that began it, instead of failing. Defaults to `RUNSTATE_BUILD`.
        leftovers: Whether workers take only the jobs that another build has declined. Defaults to `RUNSTATE_LEFTOVERS`
            (`1` or `0`), then to False. Requires `build`.
    """

    api_key: str | None = field(default=None, repr=False)
    space_id: str | None = None
    base_url: str | None = None
    endpoints: str | tuple[str, ...] | None = None
    ca_file: str | None = None
    run: str | None = None
    worker: str | None = None
    holder: str | None = None
    timeout: Duration | None = None
    request_timeout_ms: int | None = None
    retries: int | None = None
    payload_store: str | os.PathLike[str] | None = None
    proxy: str | None = field(default=None, repr=False)
    discover_nodes: bool | None = None
    outage_grace: Duration | None = None
    build: str | None = None
    leftovers: bool | None = None

    @classmethod
    def given(cls, *, endpoints: str | Iterable[str] | None = None, **values: Any) -> Options:
        """Build options from keyword arguments, accepting any iterable for `endpoints`."""
        if endpoints is not None and not isinstance(endpoints, str):
            endpoints = tuple(endpoints)
        return cls(endpoints=endpoints, **values)

    def changed(self, **values: Any) -> Options:
        """Return a copy with the given options replaced, ignoring None. Raises ConfigError for an unknown option."""
        unknown = sorted(set(values) - set(self.__dataclass_fields__))
        if unknown:
            raise ConfigError(
                f"{', '.join(unknown)}: unknown option; use one of {', '.join(self.__dataclass_fields__)}"
            )
        new = Options.given(**{name: value for name, value in values.items() if value is not None})
        return replace(self, **{name: getattr(new, name) for name, value in values.items() if value is not None})


@dataclass(frozen=True)
class Config:
    """The resolved and validated settings of a client.

    Attributes:
        api_key: The API key.
        space_id: The ID of the space.
        endpoints: One or more URLs, without trailing slashes.
        run: The name of the run to join.
        holder: The name of this worker.
        default_holder: Whether that name was generated. A forked process then generates its own.
        timeout: The timeout of one request including its retries, in seconds.
        attempt_seconds: The maximum timeout of one attempt, in seconds.
        retries: The maximum number of retries of one request, or None if only `timeout` limits them.
        ca_file: The path of an additional CA certificate, or None.
        payload_store: The fsspec URL or absolute path of the store for large values, or None.
        proxies: The forward proxy of each endpoint that has one.
        proxy: The `proxy` setting, which also applies to discovered nodes.
        discover_nodes: Whether the client also uses the URLs that the members advertise.
        outage_grace: How long running work continues without the cluster, in seconds, or None for the defaults.
        build: The name of this version of the program, or None.
        leftovers: Whether workers take only declined jobs.
    """

    _identified_by = ()

    api_key: str = field(repr=False)
    space_id: str
    endpoints: tuple[str, ...]
    run: str
    holder: str
    default_holder: bool
    timeout: float
    attempt_seconds: float
    retries: int | None
    ca_file: str | None = None
    payload_store: str | None = None
    proxies: Mapping[str, forward_proxy.Proxy] = field(default_factory=dict, hash=False)
    proxy: str = field(default=forward_proxy.DIRECT, repr=False)
    discover_nodes: bool = False
    outage_grace: float | None = None
    build: str | None = None
    leftovers: bool = False

    @property
    def base_url(self) -> str:
        """The first endpoint."""
        return self.endpoints[0]

    @property
    def request_timeout_ms(self) -> int:
        """`attempt_seconds` in milliseconds."""
        return round(self.attempt_seconds * 1000)


def resolve_config(**options: Any) -> Config:
    """Return the settings that a client with these options would use.

    Args:
        **options: Any attributes of `Options`.

    Raises:
        ConfigError: An option is unknown or invalid, or the API key or space ID is missing.
    """
    return resolve(Options().changed(**options))


def resolve(options: Options) -> Config:
    """Like `resolve_config`, for an `Options` object."""
    api_key = _read_credential(options.api_key, "api_key")
    space_id = _read_credential(options.space_id, "space_id")
    endpoints, ca_file = _endpoints(options), options.ca_file or _environ("RUNSTATE_CA_FILE")
    discover = _environ(DISCOVER_VARIABLE)
    if not api_key or not space_id:
        local = _local_cluster(api_key, space_id, endpoints)
        api_key, space_id = local.api_key, local.space_id
        endpoints, ca_file = endpoints or local.endpoints, ca_file or local.ca_file
        discover = discover or local.discover
    endpoints = endpoints or (DEFAULT_ENDPOINT,)
    run = options.run if options.run is not None else _environ("RUNSTATE_RUN") or DEFAULT_RUN
    holder = options.worker if options.worker is not None else options.holder
    timeout = DEFAULT_TIMEOUT_SECONDS if options.timeout is None else parse_duration(options.timeout, "timeout")
    attempt = DEFAULT_ATTEMPT_SECONDS
    if options.request_timeout_ms is not None:
        attempt = check_count(options.request_timeout_ms, "request_timeout_ms") / 1000
        if options.timeout is None:
            timeout = max(timeout, attempt)
    if timeout <= 0:
        raise ConfigError("timeout: must be more than 0 seconds")
    grace = parse_outage_grace(options.outage_grace)
    if grace is None:
        grace = parse_outage_grace(_environ(GRACE_VARIABLE), GRACE_VARIABLE)
    build = _environ("RUNSTATE_BUILD") if options.build is None else options.build
    leftovers = _parse_flag("leftovers", options.leftovers, _environ("RUNSTATE_LEFTOVERS"))
    if leftovers and build is None:
        raise ConfigError(
            "RUNSTATE_LEFTOVERS: needs RUNSTATE_BUILD, because a worker without a build fails the jobs that it cannot "
            "replay. If this code had no build before, choose any new name."
        )
    return Config(
        api_key=api_key,
        space_id=space_id,
        endpoints=endpoints,
        run=_name(run, "run"),
        holder=_name(process_holder() if holder is None else holder, "holder" if options.worker is None else "worker"),
        default_holder=holder is None,
        timeout=timeout,
        attempt_seconds=min(attempt, timeout),
        retries=None if options.retries is None else check_count(options.retries, "retries", 0),
        ca_file=_check_ca_file(ca_file),
        payload_store=resolve_payload_store(options.payload_store),
        proxies=forward_proxy.choose(options.proxy, endpoints),
        proxy=forward_proxy.find_setting(options.proxy)[1],
        discover_nodes=parse_discover_nodes(options.discover_nodes, discover),
        outage_grace=grace,
        build=None if build is None else _name(build, "RUNSTATE_BUILD" if options.build is None else "build"),
        leftovers=leftovers,
    )


def parse_outage_grace(given: Duration | None, name: str = "outage_grace") -> float | None:
    """Return a grace period in seconds, or None if none is given. Raises ConfigError."""
    if given is None:
        return None
    seconds = parse_duration(given, name)
    if seconds > GRACE_SECONDS_MAX:
        raise ConfigError(f"{name}: must be at most 10 minutes, not {given!r:.80}")
    return seconds


def parse_discover_nodes(given: object, variable: str | None) -> bool:
    """Return the option, or else the value of its variable. Raises ConfigError."""
    return _parse_flag("discover_nodes", given, variable)


def _parse_flag(option: str, given: object, variable: str | None) -> bool:
    if given is not None:
        if not isinstance(given, bool):
            raise ConfigError(f"{option}: must be True or False, not {given!r:.80}")
        return given
    word = (variable or "0").lower()
    if word not in ("1", "true", "0", "false"):
        raise ConfigError(f"RUNSTATE_{option.upper()}: must be 1, true, 0 or false, not {variable!r:.80}")
    return word in ("1", "true")


def process_holder() -> str:
    """Return the default worker name, `HOSTNAME-PID`, by which an operator can find the process."""
    return f"{socket.gethostname()}-{os.getpid()}"[-NAME_CHARACTERS:]


def random_holder() -> str:
    """Return a random worker name, the default of `AsyncRunstate`."""
    return f"worker-{secrets.token_hex(3)}"


class _LocalCluster(NamedTuple):
    api_key: str
    space_id: str
    endpoints: tuple[str, ...]
    ca_file: str | None
    discover: str | None


def _local_cluster(api_key: str | None, space_id: str | None, endpoints: tuple[str, ...]) -> _LocalCluster:
    """Return the settings in the env file. Raises ConfigError unless they agree with those that are configured."""
    if api_key:
        missing = "no space is configured: pass space_id= or set RUNSTATE_SPACE_ID"
    else:
        missing = "no API key is configured: pass api_key= or set RUNSTATE_API_KEY"
    path = env_file.PATH
    file = env_file.read()
    if not file:
        raise ConfigError(
            f"{missing}. For a local cluster, run `runstate up` in this directory, which creates {path}. If it runs in "
            "another directory, export the variables that it prints."
        )
    for name in ("RUNSTATE_API_KEY", "RUNSTATE_SPACE_ID"):
        if not _is_word(file.get(name, "")):
            raise ConfigError(f"{missing}. {path} has no valid {name}; restart `runstate up` to rewrite it.")
    local = _LocalCluster(
        file["RUNSTATE_API_KEY"],
        file["RUNSTATE_SPACE_ID"],
        _endpoint_variables(file, f" in {path}") or (DEFAULT_ENDPOINT,),
        file.get("RUNSTATE_CA_FILE"),
        file.get(DISCOVER_VARIABLE),
    )
    if foreign := [url for url in endpoints if url not in local.endpoints]:
        differs = f"endpoint {foreign[0]}"
    elif api_key and api_key != local.api_key:
        differs = "API key"
    elif space_id and space_id != local.space_id:
        differs = f"space {space_id}"
    else:
        return local
    raise ConfigError(
        f"{missing}. {path} was ignored, because the configured {differs} is not in it. To use the local cluster, "
        "remove that setting."
    )


def _endpoints(options: Options) -> tuple[str, ...]:
    """Return the endpoints in the options or the environment, or () if there are none."""
    if options.endpoints is not None:
        return _urls(options.endpoints, "endpoints")
    if options.base_url is not None:
        return _urls(options.base_url, "base_url")
    return _endpoint_variables(os.environ)


def _endpoint_variables(variables: Mapping[str, str], origin: str = "") -> tuple[str, ...]:
    for name in ("RUNSTATE_ENDPOINTS", "RUNSTATE_BASE_URL"):
        if given := variables.get(name, "").strip():
            return _urls(given, name + origin)
    return ()


def _urls(given: str | tuple[str, ...], where: str) -> tuple[str, ...]:
    texts = given.split(",") if isinstance(given, str) else given
    urls = dict.fromkeys(_url(text.strip(), where) for text in texts if text.strip())
    if not urls:
        raise ConfigError(f"{where}: must contain at least one URL, such as {DEFAULT_ENDPOINT}")
    return tuple(urls)


def _url(text: str, where: str) -> str:
    try:
        parts = urlsplit(text)
        whole = parts.scheme in ("http", "https") and parts.hostname and not (parts.query or parts.fragment)
        _ = parts.port  # raises ValueError for an invalid port
    except ValueError:
        whole = None
    if not whole or any(character.isspace() for character in text):
        raise ConfigError(f"{where}: {text!r} is not a valid node URL; use a URL such as {DEFAULT_ENDPOINT}")
    return text.rstrip("/")


def _check_ca_file(path: str | None) -> str | None:
    if path is not None:
        try:
            ssl.create_default_context(cafile=path)
        except OSError as error:
            cause = (
                "it is not PEM text in UTF-8 (UTF-16 is not supported)" if isinstance(error, ssl.SSLError) else error
            )
            raise ConfigError(
                f"failed to load the CA certificate {path}: {cause}; set ca_file= or RUNSTATE_CA_FILE to a PEM file"
            ) from None
    return path


def resolve_payload_store(given: object = None) -> str | None:
    """Return a URL unchanged, and a path as an absolute one, so that a later `chdir` does not move the store."""
    store = _environ("RUNSTATE_PAYLOAD_STORE") if given is None else given
    if store is None:
        return None
    text = os.fspath(store) if isinstance(store, os.PathLike) else store
    if not isinstance(text, str) or not text.strip():
        raise ConfigError(
            f"payload_store: must be a URL such as 's3://bucket/prefix' or the path of a directory, not {store!r:.80}"
        )
    return text.strip() if "://" in text else os.path.abspath(os.path.expanduser(text))


def _read_credential(given: str | None, what: str) -> str | None:
    """Return an option or its environment variable, without the surrounding whitespace that files often add."""
    word = str(given or "").strip() or _environ(f"RUNSTATE_{what.upper()}")
    if word and not _is_word(word):
        raise ConfigError(f"{what}: must not contain whitespace or control characters")
    return word


def _is_word(text: str) -> bool:
    return bool(text) and text.isprintable() and " " not in text


def _name(value: object, what: str) -> str:
    if not isinstance(value, str) or not 1 <= len(value) <= NAME_CHARACTERS:
        raise ConfigError(f"{what}: must be a name of 1 to {NAME_CHARACTERS} characters, not {value!r:.80}")
    return value


def _environ(name: str) -> str | None:
    """Return a stripped environment variable, or None if it is unset or blank."""
    value = os.environ.get(name, "").strip()
    return value or None
