"""Resolve a command's endpoints, keys and space.

Flags take precedence over the environment, and the environment over `DIR/env`. A directory given with `--data` takes
precedence over the environment. Keys from `DIR/env` are sent only to endpoints listed in that same file, so one
cluster's secrets never reach another cluster.
"""

import argparse
import os
import shlex
from collections.abc import Mapping
from pathlib import Path

import msgspec

from runstate_api.cli.client.env_file import (
    API_KEY,
    BASE_URL,
    ENDPOINTS,
    NAME,
    OPERATOR_KEY,
    SPACE_ID,
    read_environment_file,
)
from runstate_api.cli.client.proxy import PROXY, ProxyChoice, direct, find_proxy
from runstate_api.cli.client.tls import trust
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_cluster.config.addresses import parse_url
from runstate_cluster.runtime.text_files import EncodingError, key_lines

DEFAULT_DIRECTORY = ".runstate"


class Connection(msgspec.Struct, frozen=True):
    """The endpoints, keys, space and proxy that a command uses. A key or space is None if it is not configured."""

    endpoints: tuple[str, ...]
    operator_key: str | None = None
    space_id: str | None = None
    api_key: str | None = None
    proxy: ProxyChoice = direct


def add_connection_options(parser: argparse.ArgumentParser, *, of_space: bool = False) -> None:
    """Add the flags that `find_connection` reads. With `of_space`, take an API key instead of the operator key."""
    group = parser.add_argument_group("connection options")
    group.add_argument("--endpoints", metavar="URL,URL", help=f"comma-separated node URLs [{ENDPOINTS}, {BASE_URL}]")
    if of_space:
        group.add_argument("--api-key-file", metavar="PATH", help=f"file containing an API key [{API_KEY}]")
    else:
        group.add_argument(
            "--operator-key-file", metavar="PATH", help=f"file containing the operator key [{OPERATOR_KEY}]"
        )
    group.add_argument(
        "--proxy", metavar="URL", help=f"forward proxy: a URL, env for the standard variables, or none [{PROXY}]"
    )
    group.add_argument(
        "--data",
        metavar="DIR",
        help=f"directory of a local cluster; read the endpoints and keys from DIR/{NAME} (default: "
        f"{DEFAULT_DIRECTORY})",
    )


def configure_operator_command(parser: argparse.ArgumentParser, run: object, **defaults: object) -> None:
    """Add `--json` and the operator connection flags to a command, and set `run` as its handler."""
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    add_connection_options(parser)
    parser.set_defaults(run=run, **defaults)


def find_connection(arguments: argparse.Namespace, environ: Mapping[str, str] = os.environ) -> Connection:
    """Resolve the connection from flags, the environment and `DIR/env`. Raises CommandError without endpoints."""
    for flag in ("endpoints", "operator_key_file", "api_key_file", "data", "space", "proxy"):
        if getattr(arguments, flag, None) == "":  # probably an unset shell variable: do not use a default
            raise CommandError(f"--{flag.replace('_', '-')} must not be empty", EXIT_USAGE)
    flags = {ENDPOINTS: arguments.endpoints or "", SPACE_ID: getattr(arguments, "space", None) or ""}
    for flag, name in (("operator_key_file", OPERATOR_KEY), ("api_key_file", API_KEY)):
        if given := getattr(arguments, flag, None):
            flags[name] = read_key_file(Path(given))
    path = Path(arguments.data or DEFAULT_DIRECTORY) / NAME
    file = _read(path)
    if arguments.data and not file and not arguments.endpoints:
        command = shlex.join(["runstate", "up", "--data", str(arguments.data)])
        raise CommandError(f"{path} does not exist; run `{command}` to create it", EXIT_USAGE)

    sources = [flags, file, environ] if arguments.data else [flags, environ, file]
    source = next((source for source in sources if _endpoints(source)), None)
    if source is None:
        raise CommandError(
            f"no endpoints configured: pass --endpoints, set {ENDPOINTS}, or run this command in the directory where "
            f"you started `runstate up` ({path} not found)",
            EXIT_USAGE,
        )
    endpoints = _endpoints(source)
    trust(source)
    trusted = [flags, source, environ]
    if set(endpoints) <= set(_endpoints(file)):
        trusted.append(file)
    return Connection(
        endpoints=tuple(validate_endpoint(endpoint) for endpoint in endpoints),
        proxy=find_proxy(arguments.proxy),
        operator_key=_key(trusted, OPERATOR_KEY, "operator"),
        space_id=_first(trusted, SPACE_ID),
        api_key=_key(trusted, API_KEY, "API"),
    )


def is_configured(arguments: argparse.Namespace, environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether anything names a cluster or a key, even if `find_connection` would reject it."""
    return (
        any(getattr(arguments, flag, None) is not None for flag in ("endpoints", "api_key_file", "data"))
        or any(name in environ for name in (ENDPOINTS, BASE_URL, API_KEY, SPACE_ID))
        or os.path.lexists(Path(DEFAULT_DIRECTORY) / NAME)
    )


def validate_endpoint(text: str) -> str:
    """Validate a node URL and strip its trailing slash. Raises CommandError if it is invalid."""
    if parse_url(text) is None:
        raise CommandError(f"invalid endpoint {text!r}: expected a URL such as http://127.0.0.1:7070", EXIT_USAGE)
    return text.rstrip("/")


def read_key_file(path: Path) -> str:
    """Return the first key in a file, which holds two during a rotation. Raises CommandError if there is none."""
    try:
        keys = key_lines(path.read_bytes())
    except OSError as error:
        raise CommandError(f"failed to read the key file {path}: {error}") from None
    except EncodingError as error:
        raise CommandError(f"failed to read the key file {path}: it {error}") from None
    if not keys:
        raise CommandError(f"the key file {path} is empty")
    return keys[0]


def _read(path: Path) -> dict[str, str]:
    try:
        return read_environment_file(path)
    except OSError as error:
        raise CommandError(f"failed to read {path}: {error}") from None


def _endpoints(source: Mapping[str, str]) -> list[str]:
    listed = _first([source], ENDPOINTS) or _first([source], BASE_URL) or ""
    return [text.strip() for text in listed.split(",") if text.strip()]


def _key(sources: list[Mapping[str, str]], name: str, kind: str) -> str | None:
    key = _first(sources, name)
    if key is not None and not (key.isascii() and key.isprintable()):
        raise CommandError(
            f"invalid {kind} key: it contains control or non-ASCII characters; copy it again", EXIT_USAGE
        )
    return key


def _first(sources: list[Mapping[str, str]], name: str) -> str | None:
    """Return the first value that is set. A shell that sources a file with CRLF endings leaves a CR in each value."""
    return next(filter(None, (source.get(name, "").strip() for source in sources)), None)
