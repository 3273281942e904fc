"""Download a backup from a node, and read and write backup files."""

import http.client
import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO
from urllib.parse import urlsplit

from runstate_api.cli.client.http import connection_to
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError

if TYPE_CHECKING:
    from runstate_cluster.backup.verify import BackupSummary

STDOUT = "-"
TIMEOUT_SECONDS = 45.0  # the node gives up what stands still for 30 s
NOT_WHOLE = 1


class _NotGivenError(Exception):
    """This node gives none now; another one may."""


def file_at(text: str) -> Path:
    """The path of a file to be written. Raises CommandError for one that can be none."""
    path = Path(text)
    if not path.name or path.name == ".." or "\0" in text or path.is_dir():
        raise CommandError(f"{text!r} names no file", EXIT_USAGE)
    if path.exists() and not path.is_file():  # a file would take the place of /dev/null
        raise CommandError(f"{text!r} is a device or a pipe, and no file", EXIT_USAGE)
    return path


@contextmanager
def whole_file(path: Path) -> Iterator[BinaryIO]:
    """To be written into: a file that only its owner can read, and that gets this name when all of it is on the disk.

    Where the name is a link, the file that it leads to is replaced: /dev/stdout is one.
    """
    from runstate_cluster.runtime.filesystem import sync_directory

    path = Path(os.path.realpath(path))
    draft = path.with_name(f".{path.name}.{os.getpid()}.new")
    with suppress(OSError):
        draft.unlink()  # of a process that was killed
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)  # it has the hashes of all keys
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        draft.rename(path)
        sync_directory(path.parent)
    finally:
        draft.unlink(missing_ok=True)


def opened(file: str) -> BinaryIO:
    """The backup of that name, or standard input. Raises CommandError."""
    if file == STDOUT:
        return sys.stdin.buffer
    try:
        return open(file, "rb")
    except (OSError, ValueError) as error:  # U+0000
        why = error.strerror if isinstance(error, OSError) else error
        raise CommandError(f"{file!r} cannot be read: {why}", NOT_WHOLE) from None


# ---------------------------------------------------------------------- taking one


def back_up_to(connection: Connection, path: Path) -> "BackupSummary":
    """Put a whole backup under this name, durably, or leave what is there. Raises CommandError."""
    try:
        with whole_file(path) as file:
            return take_backup(connection, file)
    except OSError as error:
        raise CommandError(f"{path} cannot be written: {error.strerror}") from None


def take_backup(connection: Connection, sink: BinaryIO) -> "BackupSummary":
    """Write a backup of the first node that gives a whole one. Raises CommandError, and OSError of the sink."""
    if connection.operator_key is None:
        raise CommandError("a backup needs the operator key: give --operator-key-file or set RUNSTATE_OPERATOR_KEY")
    failures = []
    for endpoint in connection.endpoints:
        try:
            return _from(endpoint, connection.operator_key, sink)
        except _NotGivenError as error:
            failures.append(f"{endpoint}: {error}")
            if not sink.seekable():
                break  # what was written cannot be taken back
            sink.seek(0)
            sink.truncate()
    raise CommandError("\n  ".join(["no node gave a whole backup:", *failures]))


def _from(endpoint: str, key: str, sink: BinaryIO) -> "BackupSummary":
    from runstate_cluster.backup.format import BackupError, Reader
    from runstate_cluster.backup.verify import verify_backup

    connection = connection_to(endpoint, TIMEOUT_SECONDS)
    path = urlsplit(endpoint).path + "/admin/v1/backup"
    try:
        try:
            connection.request("GET", path, headers={"Authorization": f"Bearer {key}"})
            response = connection.getresponse()
        except (OSError, http.client.HTTPException) as error:
            raise _NotGivenError(getattr(error, "strerror", None) or str(error) or type(error).__name__) from None
        if response.status != http.HTTPStatus.OK:
            said = _refusal(response)
            if response.status in (401, 403):
                raise CommandError(said)
            raise _NotGivenError(said)
        try:
            return verify_backup(Reader(_Coming(response), sink))
        except BackupError as error:
            raise _NotGivenError(str(error)) from None
    finally:
        connection.close()


class _Coming:
    """The answer as a stream to read. What the network does is told apart from what the disk does."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self._response = response

    def read(self, count: int) -> bytes:
        try:
            return self._response.read(count)
        except (OSError, http.client.HTTPException) as error:
            raise _NotGivenError(f"it was broken off: {error or type(error).__name__}") from None

    def readline(self, limit: int) -> bytes:
        try:
            return self._response.readline(limit)
        except (OSError, http.client.HTTPException) as error:
            raise _NotGivenError(f"it was broken off: {error or type(error).__name__}") from None


def _refusal(response: http.client.HTTPResponse) -> str:
    try:
        error = json.loads(response.read())["error"]
        return f"{error['code']}: {error['message']}"
    except (OSError, http.client.HTTPException, ValueError, LookupError, TypeError):
        return f"HTTP {response.status}"
