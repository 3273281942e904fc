"""Read and write `DIR/env`, which holds the endpoints and keys of a local cluster.

Its `NAME=value` lines can be sourced by a shell or used as a container's env file. The file contains secrets, so only
its owner can read it. It is replaced atomically, so readers never see a partial file. The SDK parses the
lines. It is slow to import, so it is loaded only if the file exists.
"""

import codecs
import os
import shlex
from collections.abc import Mapping
from pathlib import Path

from runstate_api.cli.core.errors import CommandError
from runstate_cluster.runtime.filesystem import sync_file
from runstate_cluster.runtime.text_files import EncodingError, decode_text

BASE_URL = "RUNSTATE_BASE_URL"
ENDPOINTS = "RUNSTATE_ENDPOINTS"
API_KEY = "RUNSTATE_API_KEY"
SPACE_ID = "RUNSTATE_SPACE_ID"
OPERATOR_KEY = "RUNSTATE_OPERATOR_KEY"
CA_FILE = "RUNSTATE_CA_FILE"  # certificate of the private CA that signed the nodes' HTTPS certificates

NAME = "env"


def read_environment_file(path: Path) -> dict[str, str]:
    """Return the file's variables, or {} if it does not exist.

    Raises OSError if it is unreadable, and CommandError if its encoding is not supported.
    """
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return {}
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # as PowerShell writes it
        data = data.decode("utf-16", "replace").encode()
    try:
        text = decode_text(data)
    except EncodingError as error:
        raise CommandError(f"failed to read {path}: it {error}") from None

    from runstate._env_file import parse

    return parse(text)


def write_environment_file(path: Path, values: Mapping[str, str]) -> None:
    """Replace the file. Values are shell-quoted, which only paths ever need."""
    write_private(path, "".join(f"{name}={shlex.quote(value)}\n" for name, value in values.items()))


def write_private(path: Path, text: str) -> None:
    """Replace a file atomically with one that is fsynced and has mode 0600."""
    new = path.with_name(path.name + ".new")
    descriptor = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        os.fchmod(file.fileno(), 0o600)
        file.write(text)
        file.flush()
        sync_file(file.fileno())
    os.replace(new, path)
