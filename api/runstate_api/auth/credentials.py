"""What a node holds of keys and certificates for its clients. Files that are replaced are taken up while it runs.

A key file may have several keys, a line each, and all of them open the door. So a key is changed without a moment in
which somebody is shut out: the new one is added at every node, handed out, and then the old line is deleted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import NoReturn

from runstate_api.http.tls import HttpsCertificate, load_certificate
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.runtime.file_watcher import POLL_INTERVAL_S, FileWatcher

KEY_CHARACTERS_MIN = 16
KEY_CHARACTERS_MAX = 1024
KEYS_MAX = 16  # in one file
FILE_BYTES_MAX = 2 * KEYS_MAX * KEY_CHARACTERS_MAX

log = logging.getLogger("runstate.http")


class KeyFileError(ValueError):
    """A file that should hold keys has none that could be used. The message says why and what is right."""


class Credentials:
    """operators: SHA-256 of each operator key; without one there is no operator API. metrics: the same of the keys that
    `/metrics` asks for, None when it asks for none. https: None for plain HTTP."""

    def __init__(
        self,
        operators: frozenset[bytes] = frozenset(),
        metrics: frozenset[bytes] | None = None,
        https: HttpsCertificate | None = None,
    ) -> None:
        self.operators = operators
        self.metrics = metrics
        self.https = https
        self._files: list[Callable[[], object]] = [] if https is None else [https.reload]

    def watch(self, what: str, path: Path, read: Callable[[], None]) -> None:
        """Read the keys of a file, and again whenever it has changed. Raises KeyFileError."""
        files = FileWatcher(what, [path], read, KeyFileError)

        def look() -> None:
            if files.poll():
                log.info("new %s are in use", what)

        self._files.append(look)

    async def reload_forever(self) -> NoReturn:
        """Look for replaced files now and then. Ends by being cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            for look in self._files:
                look()


def load_credentials(config: NodeConfig) -> Credentials:
    """Those that the configuration names. Raises KeyFileError and CertificateError."""
    credentials = Credentials(https=load_certificate(config))

    def read_operators() -> None:
        credentials.operators = read_keys(config.operator_key_file, "operator_key_file") or frozenset()

    def read_metrics() -> None:
        credentials.metrics = read_keys(config.metrics_key_file, "metrics_key_file")

    if config.operator_key_file is not None:
        credentials.watch("operator keys", config.operator_key_file, read_operators)
    if config.metrics_key_file is not None:
        credentials.watch("keys for /metrics", config.metrics_key_file, read_metrics)
    return credentials


def read_keys(path: Path | None, option: str) -> frozenset[bytes] | None:
    """SHA-256 of each key in a file, None without a file. option: which names the file. Raises KeyFileError."""
    if path is None:
        return None
    try:
        with path.open("rb") as file:
            keys = file.read(FILE_BYTES_MAX).decode().split("\n")
    except (OSError, UnicodeDecodeError) as error:
        said = error.strerror if isinstance(error, OSError) else "it is no text"
        raise KeyFileError(f"{option} {path} cannot be read: {said}") from None
    keys = [key.strip() for key in keys if key.strip()]
    if not 1 <= len(keys) <= KEYS_MAX or not all(map(_is_key, keys)):
        raise KeyFileError(
            f"{option} {path} must hold one key a line, {KEYS_MAX} at most, each of {KEY_CHARACTERS_MIN} to "
            f"{KEY_CHARACTERS_MAX} printable ASCII characters without white space"
        )
    return frozenset(sha256(key.encode()).digest() for key in keys)


def _is_key(key: str) -> bool:
    """Whether it is long enough, and can be sent in a header."""
    return (
        KEY_CHARACTERS_MIN <= len(key) <= KEY_CHARACTERS_MAX and key.isascii() and key.isprintable() and " " not in key
    )
