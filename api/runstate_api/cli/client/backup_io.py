"""Download a backup from a node, and read and write backup files."""

import http.client
import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO
from urllib.parse import urlsplit

from runstate_api.cli.client.connections import FAILURES, connection_to, describe_failure
from runstate_api.cli.client.proxy import ProxyChoice
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
lazy from runstate_cluster.backup.format import BackupError, Reader
lazy from runstate_cluster.backup.verify import BackupSummary, verify_backup
lazy from runstate_cluster.runtime.filesystem import sync_directory, sync_file

STDOUT = "-"
TIMEOUT_SECONDS = 45.0  # the node aborts a transfer that stalls for 30 s
EXIT_INVALID_BACKUP = 1


class _DownloadError(Exception):
    """A node failed to serve a backup. Another node may succeed."""


def parse_file_path(text: str) -> Path:
    """Return the path of a regular file. Raises CommandError for a directory, device, pipe or invalid name."""
    path = Path(text)
    if not path.name or path.name == ".." or "\0" in text or path.is_dir():
        raise CommandError(f"invalid file {text!r}: expected the path of a regular file", EXIT_USAGE)
    if path.exists() and not path.is_file():  # the rename would replace a device such as /dev/null
        raise CommandError(f"invalid file {text!r}: it is a device or a pipe; use a regular file", EXIT_USAGE)
    return path


@contextmanager
def atomic_write(path: Path) -> Iterator[BinaryIO]:
    """Write a file atomically with mode 0600. It gets its final name only after it is complete and fsynced.

    If the path is a symbolic link, such as /dev/stdout, the link's target is replaced.
    """
    path = Path(os.path.realpath(path))
    temporary = path.with_name(f".{path.name}.{os.getpid()}.new")
    with suppress(OSError):
        temporary.unlink()  # left by a killed process with the same PID
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)  # a backup contains API key hashes
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            sync_file(file.fileno())
        temporary.rename(path)
        sync_directory(path.parent)
    finally:
        temporary.unlink(missing_ok=True)


def open_backup(file: str) -> BinaryIO:
    """Open a backup file, or standard input for "-". Raises CommandError."""
    if file == STDOUT:
        return sys.stdin.buffer
    try:
        return open(file, "rb")
    except (OSError, ValueError) as error:  # ValueError: a NUL character in the name
        reason = error.strerror if isinstance(error, OSError) else error
        raise CommandError(f"failed to read {file!r}: {reason}", EXIT_INVALID_BACKUP) from None


def back_up_to(connection: Connection, path: Path) -> BackupSummary:
    """Write a verified backup to `path` atomically. On failure, keep any existing file and raise CommandError."""
    try:
        with atomic_write(path) as file:
            return take_backup(connection, file)
    except OSError as error:
        raise CommandError(f"failed to write {path}: {error.strerror}") from None


def take_backup(connection: Connection, sink: BinaryIO) -> BackupSummary:
    """Download a backup into `sink` and verify it, trying each node in turn.

    Raises:
        CommandError: No node served a valid backup.
        OSError: Writing to `sink` failed.
    """
    if connection.operator_key is None:
        raise CommandError("a backup requires the operator key: pass --operator-key-file or set RUNSTATE_OPERATOR_KEY")
    failures = []
    for endpoint in connection.endpoints:
        try:
            return _download(endpoint, connection.operator_key, connection.proxy, sink)
        except _DownloadError as error:
            failures.append(f"{endpoint}: {error}")
            if not sink.seekable():
                break  # a partial download cannot be removed from a pipe
            sink.seek(0)
            sink.truncate()
    raise CommandError("\n  ".join(["failed to download a backup from any node:", *failures]))


def _download(endpoint: str, key: str, proxy: ProxyChoice, sink: BinaryIO) -> BackupSummary:
    connection = connection_to(endpoint, TIMEOUT_SECONDS, proxy)
    path = urlsplit(endpoint).path + "/admin/v1/backup"
    try:
        try:
            connection.request("GET", path, headers={"Authorization": f"Bearer {key}"})
            response = connection.getresponse()
        except FAILURES as error:
            raise _DownloadError(describe_failure(error, TIMEOUT_SECONDS)) from None
        if response.status != http.HTTPStatus.OK:
            message = _error_message(response)
            if response.status in (401, 403):
                raise CommandError(message)
            raise _DownloadError(message)
        try:
            return verify_backup(Reader(_BodyStream(response), sink))
        except BackupError as error:
            raise _DownloadError(str(error)) from None
    finally:
        connection.close()


class _BodyStream:
    """A readable response body. It converts network errors so that callers do not mistake them for disk errors."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self._response = response

    def read(self, count: int) -> bytes:
        try:
            return self._response.read(count)
        except (OSError, http.client.HTTPException) as error:
            raise _DownloadError(f"the download was interrupted: {str(error) or type(error).__name__}") from None

    def readline(self, limit: int) -> bytes:
        try:
            return self._response.readline(limit)
        except (OSError, http.client.HTTPException) as error:
            raise _DownloadError(f"the download was interrupted: {str(error) or type(error).__name__}") from None


def _error_message(response: http.client.HTTPResponse) -> str:
    try:
        error = json.loads(response.read())["error"]
        return f"{error['code']}: {error['message']}"
    except OSError, http.client.HTTPException, ValueError, LookupError, TypeError:
        return f"HTTP {response.status}"
