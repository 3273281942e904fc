"""A space written as lines of JSON, from a backup: so all of it is of one moment, and no node has more to do for it."""

import sys
import tempfile
from typing import BinaryIO, cast

import msgspec

from api.cli.backup_io import STDOUT, file_at, opened, take_backup, whole_file
from api.cli.connection import Connection
from api.cli.failure import EXIT_USAGE, CommandError


def export(space_id: str, file: str, backup: str | None, connection: Connection | None) -> None:
    """connection: to the cluster that is backed up for it when no backup is named. Raises CommandError."""
    if backup is not None:
        with opened(backup) as source:
            _write(space_id, source, file)
        return
    assert connection is not None
    try:
        with tempfile.TemporaryFile() as taken:
            source = cast(BinaryIO, taken)
            take_backup(connection, source)
            source.seek(0)
            _write(space_id, source, file)
    except OSError as error:
        raise CommandError(
            f"a backup of the whole cluster is made first, and {tempfile.gettempdir()} does not take it: "
            f"{error.strerror}. Set TMPDIR to where there is room"
        ) from None


def _write(space_id: str, source: BinaryIO, file: str) -> None:
    from api.portable_space import lines
    from cluster.backup_contents import machine_of
    from cluster.backup_file import BackupError
    from statemachine.errors import Refused

    try:
        machine, head = machine_of(source)
        found = lines(machine, space_id, head.cluster_id, head.taken_at)
        encoded = (msgspec.json.encode(line) + b"\n" for line in found)
        if file == STDOUT:
            sys.stdout.buffer.writelines(encoded)
            sys.stdout.buffer.flush()
            return
        with whole_file(file_at(file)) as target:
            target.writelines(encoded)
    except BackupError as error:
        raise CommandError(f"the backup cannot be used: {error}") from None
    except Refused as refused:
        raise CommandError(refused.message, EXIT_USAGE) from None
    except OSError as error:
        raise CommandError(f"{file} cannot be written: {error.strerror}") from None
