"""A node's operator keys, metrics keys and HTTPS certificate, reloaded when their files change.

A key file holds one key per line, and all of them are valid. To rotate a key without downtime, add the new key on every
node, distribute it, and then delete the old line.
"""

import asyncio
import logging
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import NoReturn

from runstate_api.http.tls import HttpsCertificate, load_certificate
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.runtime.file_watcher import POLL_INTERVAL_S, FileWatcher
from runstate_cluster.runtime.text_files import EncodingError, key_lines

KEY_CHARACTERS_MIN = 16
KEY_CHARACTERS_MAX = 1024
KEYS_MAX = 16  # in one file
FILE_BYTES_MAX = 2 * KEYS_MAX * KEY_CHARACTERS_MAX

log = logging.getLogger("runstate.http")


class KeyFileError(ValueError):
    """A key file is unreadable or invalid. The message gives the cause and the expected format."""


class Credentials:
    """The credentials that a node currently accepts and presents.

    Attributes:
        operators: The SHA-256 of each operator key. If it is empty, the operator API is disabled.
        metrics: The SHA-256 of each key for `/metrics`, or None if that endpoint needs no key.
        https: The HTTPS certificate, or None for plain HTTP.
    """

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
        """Call `read` now and whenever the file changes. `what` names the keys in the log. Raises KeyFileError."""
        files = FileWatcher(what, [path], read, KeyFileError)

        def reload() -> None:
            if files.poll():
                log.info("reloaded the %s", what)

        self._files.append(reload)

    async def reload_forever(self) -> NoReturn:
        """Poll the files for changes until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            for reload in self._files:
                reload()


def load_credentials(config: NodeConfig) -> Credentials:
    """Load the credentials that the configuration names. Raises KeyFileError or CertificateError."""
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
    """Return the SHA-256 of each key in a file, or None if `path` is None.

    Raises KeyFileError, whose message names the node option `option`.
    """
    if path is None:
        return None
    try:
        with path.open("rb") as file:
            keys = key_lines(file.read(FILE_BYTES_MAX))
    except (OSError, EncodingError) as error:
        cause = error.strerror if isinstance(error, OSError) else f"it {error}"
        raise KeyFileError(f"failed to read {option} {path}: {cause}") from None
    if not 1 <= len(keys) <= KEYS_MAX or not all(map(_is_key, keys)):
        raise KeyFileError(
            f"{option} {path} must have 1 to {KEYS_MAX} keys, one per line, each of {KEY_CHARACTERS_MIN} to "
            f"{KEY_CHARACTERS_MAX} printable ASCII characters without whitespace"
        )
    return frozenset(sha256(key.encode()).digest() for key in keys)


def _is_key(key: str) -> bool:
    """Return whether a key has a valid length and can be sent in a header."""
    return (
        KEY_CHARACTERS_MIN <= len(key) <= KEY_CHARACTERS_MAX and key.isascii() and key.isprintable() and " " not in key
    )
