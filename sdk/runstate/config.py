"""A client's settings: what code gives, else the environment, else a default. Reading them sends nothing.

RUNSTATE_API_KEY     the key of the space
RUNSTATE_SPACE_ID    the space
RUNSTATE_ENDPOINTS   the URLs of all nodes, separated by commas; read before
RUNSTATE_BASE_URL    the URL of one node, or of what stands before them
RUNSTATE_CA_FILE     the certificate of a private authority that signed what the nodes show, beside those of the system
RUNSTATE_RUN         the name of the run that this process joins
"""

from __future__ import annotations

import os
import secrets
import socket
import ssl
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import urlsplit

from runstate.errors import ConfigError
from runstate.units import Duration, check_count, parse_duration

DEFAULT_ENDPOINT = "http://127.0.0.1:7070"
DEFAULT_RUN = "default"
DEFAULT_TIMEOUT_SECONDS = 30.0
DEFAULT_ATTEMPT_SECONDS = 10.0
NAME_CHARACTERS = 256


@dataclass(frozen=True)
class Options:
    """What a caller set in code; None where the environment or a default decides.

    api_key, space_id: who asks, and where.
    base_url, endpoints: one node, or all of them (a list, or a text with commas).
    ca_file: as RUNSTATE_CA_FILE.
    run: name of the run to join. worker, holder: name of this worker, the same thing under two names.
    timeout: for one call with all its repeats, default 30 s. request_timeout_ms: for one attempt of it, default 10,000.
    retries: repeats of one call at most; by default as many as `timeout` has room for.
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

    @classmethod
    def given(cls, *, endpoints: str | Iterable[str] | None = None, **values: Any) -> Options:
        """Of keyword arguments as callers write them."""
        if endpoints is not None and not isinstance(endpoints, str):
            endpoints = tuple(endpoints)
        return cls(endpoints=endpoints, **values)

    def changed(self, **values: Any) -> Options:
        """With those that are not None replaced. Raises ConfigError for a name that is none."""
        unknown = sorted(set(values) - set(self.__dataclass_fields__))
        if unknown:
            raise ConfigError(f"{', '.join(unknown)}: no such option; there are {', '.join(self.__dataclass_fields__)}")
        new = Options.given(**{name: value for name, value in values.items() if value is not None})
        return replace(self, **{name: getattr(new, name) for name, value in values.items() if value is not None})


@dataclass(frozen=True)
class Config:
    """Settings that are complete and checked.

    endpoints: URLs without a slash at the end, at least one. timeout: seconds of a call with all its repeats.
    attempt_seconds: of one attempt at most. retries: repeats of a call at most, None as many as time allows.
    holder: the name of this worker. default_holder: whether the process chose it, so that a forked one chooses anew.
    """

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

    @property
    def base_url(self) -> str:
        """The first endpoint."""
        return self.endpoints[0]

    @property
    def request_timeout_ms(self) -> int:
        """`attempt_seconds` in milliseconds."""
        return round(self.attempt_seconds * 1000)


def resolve_config(**options: Any) -> Config:
    """The settings for these options (those of `Options`). Raises ConfigError: what is missing or does not fit."""
    return resolve(Options().changed(**options))


def resolve(options: Options) -> Config:
    """As `resolve_config`, of options that are kept."""
    api_key = _read_credential(options.api_key, "api_key")
    if not api_key:
        raise ConfigError("no API key: pass api_key, or set RUNSTATE_API_KEY, which `runstate up` prints")
    space_id = _read_credential(options.space_id, "space_id")
    if not space_id:
        raise ConfigError("no space: pass space_id, or set RUNSTATE_SPACE_ID")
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
    return Config(
        api_key=api_key,
        space_id=space_id,
        endpoints=_endpoints(options),
        run=_name(run, "run"),
        holder=_name(process_holder() if holder is None else holder, "worker"),
        default_holder=holder is None,
        timeout=timeout,
        attempt_seconds=min(attempt, timeout),
        retries=None if options.retries is None else check_count(options.retries, "retries", 0),
        ca_file=_check_ca_file(options.ca_file or _environ("RUNSTATE_CA_FILE")),
    )


def process_holder() -> str:
    """The name of a worker that was given none: machine and process, so that people find it."""
    return f"{socket.gethostname()}-{os.getpid()}"[-NAME_CHARACTERS:]


def random_holder() -> str:
    """The name of a worker of the asynchronous client that was given none."""
    return f"worker-{secrets.token_hex(3)}"


def _endpoints(options: Options) -> tuple[str, ...]:
    if options.endpoints is not None:
        given, where = options.endpoints, "endpoints"
    elif options.base_url is not None:
        given, where = options.base_url, "base_url"
    elif (several := _environ("RUNSTATE_ENDPOINTS")) is not None:
        given, where = several, "RUNSTATE_ENDPOINTS"
    else:
        given, where = _environ("RUNSTATE_BASE_URL") or DEFAULT_ENDPOINT, "RUNSTATE_BASE_URL"
    texts = given.split(",") if isinstance(given, str) else given
    urls = dict.fromkeys(_url(text.strip(), where) for text in texts if text.strip())
    if not urls:
        raise ConfigError(f"{where}: names no node; write URLs such as {DEFAULT_ENDPOINT}")
    return tuple(urls)


def _url(text: str, where: str) -> str:
    try:
        parts = urlsplit(text)
        whole = parts.scheme in ("http", "https") and parts.hostname and not (parts.query or parts.fragment)
        _ = parts.port  # complains when it is no number
    except ValueError:
        whole = None
    if not whole or any(character.isspace() for character in text):
        raise ConfigError(f"{where}: {text!r} is no URL of a node; write one such as {DEFAULT_ENDPOINT}")
    return text.rstrip("/")


def _check_ca_file(path: str | None) -> str | None:
    if path is not None:
        try:
            ssl.create_default_context(cafile=path)
        except OSError as error:
            raise ConfigError(f"ca_file: {path} is no certificate of an authority that can be read: {error}") from None
    return path


def _read_credential(given: str | None, what: str) -> str | None:
    """As it was given, or is in the environment, without the white space that comes along out of a file."""
    word = str(given or "").strip() or _environ(f"RUNSTATE_{what.upper()}")
    if word and not (word.isprintable() and " " not in word):
        raise ConfigError(f"{what}: has white space or control characters in it")
    return word


def _name(value: object, what: str) -> str:
    if not isinstance(value, str) or not 1 <= len(value) <= NAME_CHARACTERS:
        raise ConfigError(f"{what}: must be a name of 1 to {NAME_CHARACTERS} characters, not {value!r:.80}")
    return value


def _environ(name: str) -> str | None:
    """What is set and more than white space."""
    value = os.environ.get(name, "").strip()
    return value or None
