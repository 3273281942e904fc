"""How a command finds a cluster, the key of its operator or of a space, and the space it works on.

They come from flags, the environment or `DIR/env`, in this order; `--data` is a flag, so a directory that was named
wins over the environment. The keys of `DIR/env` are only ever sent to endpoints that stand in that same file: otherwise
one cluster's secret would go to another's address.
"""

import argparse
import os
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
from runstate_api.cli.client.tls import trust
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_cluster.config.addresses import parse_url

DEFAULT_DIRECTORY = ".runstate"


class Connection(msgspec.Struct, frozen=True):
    """Where a cluster is, the key of its operator API, the space at hand and a key of it; None is what nothing told."""

    endpoints: tuple[str, ...]
    operator_key: str | None = None
    space_id: str | None = None
    api_key: str | None = None


def add_connection_options(parser: argparse.ArgumentParser, *, of_space: bool = False) -> None:
    """The flags that `find_connection` reads. of_space: for a command that works with a space's key."""
    group = parser.add_argument_group("which cluster")
    group.add_argument("--endpoints", metavar="URL,URL", help=f"its nodes [{ENDPOINTS}, {BASE_URL}]")
    if of_space:
        group.add_argument("--api-key-file", metavar="PATH", help=f"file with a key of the space [{API_KEY}]")
    else:
        group.add_argument("--operator-key-file", metavar="PATH", help=f"file with its operator key [{OPERATOR_KEY}]")
    group.add_argument(
        "--data",
        metavar="DIR",
        help=f"directory of a local cluster, whose file `{NAME}` has both (default: {DEFAULT_DIRECTORY})",
    )


def calls_operator(parser: argparse.ArgumentParser, run: object, **defaults: object) -> None:
    """The end of every command that asks the operator API for something and tells the answer. run: what does that."""
    parser.add_argument("--json", action="store_true", help="print the answer as JSON")
    add_connection_options(parser)
    parser.set_defaults(run=run, **defaults)


def find_connection(arguments: argparse.Namespace, environ: Mapping[str, str] = os.environ) -> Connection:
    """The connection that flags, environment and `DIR/env` give. Raises CommandError when there are no endpoints."""
    for flag in ("endpoints", "operator_key_file", "api_key_file", "data", "space"):
        if getattr(arguments, flag, None) == "":  # a variable of a script that is not set: never another cluster's
            raise CommandError(f"--{flag.replace('_', '-')} is given and empty", EXIT_USAGE)
    flags = {ENDPOINTS: arguments.endpoints or "", SPACE_ID: getattr(arguments, "space", None) or ""}
    for flag, name in (("operator_key_file", OPERATOR_KEY), ("api_key_file", API_KEY)):
        if given := getattr(arguments, flag, None):
            flags[name] = read_key_file(Path(given))
    path = Path(arguments.data or DEFAULT_DIRECTORY) / NAME
    file = _read(path)
    if arguments.data and not file and not arguments.endpoints:
        raise CommandError(f"there is no {path}; `runstate up --data {arguments.data}` makes it", EXIT_USAGE)

    sources = [flags, file, environ] if arguments.data else [flags, environ, file]
    source = next((source for source in sources if _endpoints(source)), None)
    if source is None:
        raise CommandError(
            f"which cluster? Give --endpoints, set {ENDPOINTS}, or run this where `runstate up` was started "
            f"(there is no {path})",
            EXIT_USAGE,
        )
    endpoints = _endpoints(source)
    trust(source)
    trusted = [flags, source, environ]
    if set(endpoints) <= set(_endpoints(file)):
        trusted.append(file)
    return Connection(
        endpoints=tuple(checked_endpoint(endpoint) for endpoint in endpoints),
        operator_key=_key(trusted, OPERATOR_KEY, "operator"),
        space_id=_first(trusted, SPACE_ID),
        api_key=_key(trusted, API_KEY, "API"),
    )


def checked_endpoint(text: str) -> str:
    """A node's URL without a slash at the end. Raises CommandError when it is none."""
    if parse_url(text) is None:
        raise CommandError(f"{text!r} is no endpoint: it must be a URL such as http://127.0.0.1:7070", EXIT_USAGE)
    return text.rstrip("/")


def read_key_file(path: Path) -> str:
    """The key in a file, the first one while a second is on its way in. Raises CommandError when there is none."""
    try:
        key = path.read_text(encoding="utf-8").strip().partition("\n")[0].strip()
    except (OSError, UnicodeDecodeError) as error:
        raise CommandError(f"the key file {path} cannot be read: {error}") from None
    if not key:
        raise CommandError(f"the key file {path} is empty")
    return key


def _read(path: Path) -> dict[str, str]:
    try:
        return read_environment_file(path)
    except (OSError, UnicodeDecodeError) as error:
        raise CommandError(f"{path} cannot be read: {error}") from None


def _endpoints(source: Mapping[str, str]) -> list[str]:
    listed = source.get(ENDPOINTS) or source.get(BASE_URL) or ""
    return [text.strip() for text in listed.split(",") if text.strip()]


def _key(sources: list[Mapping[str, str]], name: str, kind: str) -> str | None:
    key = _first(sources, name)
    if key is not None and not (key.isascii() and key.isprintable()):
        raise CommandError(f"the {kind} key has characters that no key has", EXIT_USAGE)
    return key


def _first(sources: list[Mapping[str, str]], name: str) -> str | None:
    return next((source[name] for source in sources if source.get(name)), None)
