"""`runstate backup` and `runstate verify`: take and check a backup of the whole cluster.

A backup is verified while it downloads, and gets its final name only after it is fsynced. The destination therefore
holds either a complete backup or its previous contents.
"""

import argparse
import json
import sys

from runstate_api.cli.client.backup_io import (
    EXIT_INVALID_BACKUP,
    STDOUT,
    back_up_to,
    open_backup,
    parse_file_path,
    take_backup,
)
from runstate_api.cli.client.settings import add_connection_options, find_connection
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.table import table
from runstate_api.cli.core.types import Commands
lazy from runstate_cluster.backup.format import BackupError, Reader
lazy from runstate_cluster.backup.verify import BackupSummary, verify_backup


def register(commands: Commands) -> None:
    backup = commands.add_parser(
        "backup",
        help="back up a running cluster to a file",
        description="Back up a running cluster. The backup includes every write acknowledged before the command "
        "started. An existing file is replaced only by a complete backup. Use `runstate restore` to create a new "
        "cluster from it.",
    )
    backup.add_argument("file", metavar="FILE", help="output file, or - for standard output")
    backup.add_argument("--json", action="store_true", help="print the summary as JSON")
    add_connection_options(backup)
    backup.set_defaults(run=_backup)

    verify = commands.add_parser(
        "verify",
        help="check a backup's integrity and summarize its contents",
        description="Check a backup's integrity and summarize its contents. Exit status: 0 if the backup is intact and "
        "this release can restore it, 1 otherwise.",
    )
    verify.add_argument("file", metavar="FILE", help="backup file, or - for standard input")
    verify.add_argument("--json", action="store_true", help="print the summary as JSON")
    verify.set_defaults(run=_verify)


def _backup(arguments: argparse.Namespace) -> int:
    connection = find_connection(arguments)
    if arguments.file == STDOUT:
        try:
            summary = take_backup(connection, sys.stdout.buffer)
            sys.stdout.buffer.flush()
        except OSError as error:
            raise CommandError(f"failed to write to standard output: {error.strerror}") from None
        print(_format_summary(summary), file=sys.stderr)
        return 0
    path = parse_file_path(arguments.file)
    summary = back_up_to(connection, path)
    print(_as_json(summary) if arguments.json else f"Backup saved to {path}.\n{_format_summary(summary)}")
    return 0


def _verify(arguments: argparse.Namespace) -> int:
    with open_backup(arguments.file) as source:
        try:
            summary = verify_backup(Reader(source))
        except BackupError as error:
            raise CommandError(f"{arguments.file} is not a valid backup: {error}", EXIT_INVALID_BACKUP) from None
        except OSError as error:
            raise CommandError(f"failed to read {arguments.file}: {error.strerror}", EXIT_INVALID_BACKUP) from None
    print(_as_json(summary) if arguments.json else f"{arguments.file} is a valid backup.\n{_format_summary(summary)}")
    return 0


def _format_summary(summary: BackupSummary) -> str:
    head = summary.head
    lines = [
        f"cluster {head.cluster_id} at {head.taken_at}, up to entry {head.index} of term {head.term}",
        f"{head.records:,} records in {summary.bytes:,} bytes, {len(summary.spaces)} space(s)",
    ]
    if summary.spaces:
        rows = [(id_, space.name, space.records) for id_, space in summary.spaces.items()]
        lines.append(table(("SPACE", "NAME", "RECORDS"), rows))
    return "\n".join(lines)


def _as_json(summary: BackupSummary) -> str:
    head = summary.head
    return json.dumps(
        {
            "clusterId": head.cluster_id,
            "takenAt": head.taken_at,
            "index": head.index,
            "term": head.term,
            "featureLevel": head.feature_level,
            "bytes": summary.bytes,
            "records": head.records,
            "tables": summary.tables,
            "spaces": [
                {"id": id_, "name": space.name, "records": space.records} for id_, space in summary.spaces.items()
            ],
        },
        indent=2,
    )
