"""Read and write `DIR/env`, which holds the endpoints and keys of a local cluster.

Its `NAME=value` lines can be sourced by a shell or used as a container's env file. The file contains secrets, so only
its owner can read it. It is replaced atomically, so readers never see a partial file.
"""

import io
import os
import shlex
from collections.abc import Mapping
from pathlib import Path

lazy from dotenv import dotenv_values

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

    Raises OSError if it is unreadable, and CommandError if it is not UTF-8.
    """
    try:
        text = decode_text(path.read_bytes())
    except FileNotFoundError:
        return {}
    except EncodingError as error:
        raise CommandError(f"failed to read {path}: it {error}") from None
    values = dotenv_values(stream=io.StringIO(text), interpolate=False)  # a key may contain `$`
    return {name: value for name, value in values.items() if value is not None}


def write_environment_file(path: Path, values: Mapping[str, str]) -> None:
    """Replace the file. Values are shell-quoted, which only paths ever need."""
    write_private(path, "".join(f"{name}={_quote(value)}\n" for name, value in values.items()))


def _quote(value: str) -> str:
    """`shlex` writes an apostrophe by joining quoted strings, which a shell reads but a dotenv parser does not."""
    if "'" in value and set(value).isdisjoint('"$`\\'):
        return f'"{value}"'
    return shlex.quote(value)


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
