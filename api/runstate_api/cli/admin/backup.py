"""`runstate backup` and `runstate verify`: a copy of everything that a cluster keeps, in one file that is known to be
whole.

What comes from the node is checked byte by byte, and put under the name that was asked for only when all of it is on
the disk. So a file of that name is a whole backup or the one that was there before.
"""

import argparse
import json
import sys
from typing import TYPE_CHECKING

from runstate_api.cli.client.backup_io import NOT_WHOLE, STDOUT, back_up_to, file_at, opened, take_backup
from runstate_api.cli.client.settings import add_connection_options, find_connection
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.table import table

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands
    from runstate_cluster.backup.verify import BackupSummary


def register(commands: "Commands") -> None:
    backup = commands.add_parser(
        "backup",
        help="write everything that the cluster keeps into a file, while it works",
        description="Has at least everything that was answered before it began. The file is replaced only by a whole "
        "backup. `runstate restore` makes a new cluster of it.",
    )
    backup.add_argument("file", metavar="FILE", help="where to; - is standard output")
    backup.add_argument("--json", action="store_true", help="print what is in it as JSON")
    add_connection_options(backup)
    backup.set_defaults(run=_backup)

    verify = commands.add_parser(
        "verify",
        help="check every byte of a backup and say what is in it",
        description="Exit status: 0 it is whole and this release can restore it, 1 it is not.",
    )
    verify.add_argument("file", metavar="FILE", help="a backup; - is standard input")
    verify.add_argument("--json", action="store_true", help="print what is in it as JSON")
    verify.set_defaults(run=_verify)


def _backup(arguments: argparse.Namespace) -> int:
    connection = find_connection(arguments)
    if arguments.file == STDOUT:
        try:
            contents = take_backup(connection, sys.stdout.buffer)
            sys.stdout.buffer.flush()
        except OSError as error:
            raise CommandError(f"standard output cannot be written: {error.strerror}") from None
        print(_shown(contents), file=sys.stderr)
        return 0
    path = file_at(arguments.file)
    contents = back_up_to(connection, path)
    print(_as_json(contents) if arguments.json else f"{path} is whole.\n{_shown(contents)}")
    return 0


def _verify(arguments: argparse.Namespace) -> int:
    from runstate_cluster.backup.format import BackupError, Reader
    from runstate_cluster.backup.verify import verify_backup

    with opened(arguments.file) as source:
        try:
            contents = verify_backup(Reader(source))
        except BackupError as error:
            raise CommandError(f"{arguments.file} is no whole backup: {error}", NOT_WHOLE) from None
        except OSError as error:
            raise CommandError(f"{arguments.file} cannot be read: {error.strerror}", NOT_WHOLE) from None
    print(_as_json(contents) if arguments.json else f"{arguments.file} is whole.\n{_shown(contents)}")
    return 0


# ---------------------------------------------------------------------- what is in it


def _shown(contents: "BackupSummary") -> str:
    head = contents.head
    lines = [
        f"cluster {head.cluster_id} at {head.taken_at}, up to entry {head.index} of term {head.term}",
        f"{head.records:,} records in {contents.bytes:,} bytes, {len(contents.spaces)} spaces",
    ]
    if contents.spaces:
        rows = [(id_, space.name, space.records) for id_, space in contents.spaces.items()]
        lines.append(table(("SPACE", "NAME", "RECORDS"), rows))
    return "\n".join(lines)


def _as_json(contents: "BackupSummary") -> str:
    head = contents.head
    return json.dumps(
        {
            "clusterId": head.cluster_id,
            "takenAt": head.taken_at,
            "index": head.index,
            "term": head.term,
            "featureLevel": head.feature_level,
            "bytes": contents.bytes,
            "records": head.records,
            "tables": contents.tables,
            "spaces": [
                {"id": id_, "name": space.name, "records": space.records} for id_, space in contents.spaces.items()
            ],
        },
        indent=2,
    )
