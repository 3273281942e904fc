"""`runstate inspect`: print the WAL or the snapshot of a data directory as JSON lines."""

import argparse
import os
import signal
import sys
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

lazy from msgspec.json import encode

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.types import Commands
from runstate_api.core.unsafe_text import escape_json
lazy from runstate_api.cli.inspect.decoding import describe_entry, describe_record
lazy from runstate_cluster.storage.data_directory import SNAPSHOT_FOLDER, WAL_FOLDER
lazy from runstate_cluster.storage.snapshot_copy import read_records
lazy from runstate_cluster.storage.snapshot_format import SnapshotError
lazy from runstate_cluster.wal.offline_reader import copy_wal
lazy from runstate_cluster.wal.records import WalError
lazy from runstate_statemachine.core.declarations import OPERATIONS
lazy from runstate_statemachine.store.tables import TABLES


def register(commands: Commands) -> None:
    parser = commands.add_parser(
        "inspect",
        help="print a node's WAL or snapshot as JSON",
        description="Print the contents of a data directory, one JSON object per line, with secrets masked. The "
        "directory is never changed or locked, and the node may be running.",
    )
    parts = parser.add_subparsers(metavar="COMMAND", required=True)
    wal = parts.add_parser("wal", help="print WAL entries", description="Print the entries of the Raft log in order.")
    wal.add_argument("--from", dest="first", type=int, metavar="INDEX", help="first entry to print")
    wal.add_argument("--to", dest="last", type=int, metavar="INDEX", help="last entry to print")
    wal.add_argument(
        "--operation", action="append", metavar="NAME", help="only this operation, such as `claims.*`; repeatable"
    )
    wal.set_defaults(run=_run, lines=_wal)
    snapshot = parts.add_parser(
        "snapshot", help="print snapshot records", description="Print the records of the current snapshot by table."
    )
    snapshot.add_argument(
        "--table", action="append", metavar="NAME", help="only this table, such as `claims` or `group*`; repeatable"
    )
    snapshot.set_defaults(run=_run, lines=_snapshot)
    for part in (wal, snapshot):
        part.add_argument("data", type=Path, metavar="DIR", help="a node's data directory, such as .runstate/n1/data")
        part.add_argument("--payloads", action="store_true", help="also print payloads, results and error texts")


def _run(arguments: argparse.Namespace) -> int:
    try:
        try:
            for line in arguments.lines(arguments):
                sys.stdout.buffer.write(escape_json(encode(line).decode()).encode() + b"\n")
        finally:
            sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes again at exit
        return 128 + signal.SIGPIPE
    except PermissionError as error:
        raise CommandError(f"failed to inspect {arguments.data}: {error}. Run this as the node's user.") from None
    except (SnapshotError, WalError, OSError) as error:
        raise CommandError(f"failed to inspect {arguments.data}: {error}") from None
    return 0


def _wal(arguments: argparse.Namespace) -> Iterator[dict[str, Any]]:
    first, last = arguments.first, arguments.last
    if first is not None and last is not None and first > last:
        raise CommandError(f"--from {first} is greater than --to {last}; swap them", EXIT_USAGE)
    log = copy_wal(str(_folder(arguments.data, WAL_FOLDER)))
    if log.indexes and any(bound is not None and bound not in log.indexes for bound in (first, last)):
        print(f"runstate: the WAL has only entries {log.indexes[0]} to {log.indexes[-1]}", file=sys.stderr)
    names, unreadable = set(OPERATIONS), []
    for command, index, term in log.entries(first or 0, log.indexes.stop if last is None else last):
        entry = describe_entry(command, arguments.payloads)
        if entry["type"] == "unknown":
            unreadable.append(index)
        names.update(operation["name"] for operation in entry["operations"])
        entry["operations"] = [one for one in entry["operations"] if _matches(one["name"], arguments.operation)]
        if entry["operations"] or not arguments.operation:
            # The stored commit index is a lower bound, so a later entry is not known to be uncommitted.
            yield {"index": index, "term": term, "committed": index <= log.state.commit_index or None, **entry}
    if log.damage:
        raise CommandError(
            f"failed to read the whole WAL: {log.damage} Printed entries that are not marked as committed may have "
            "been overwritten later. Inspect another node for the rest."
        )
    if unreadable:
        raise CommandError(
            f"failed to decode entry {unreadable[0]} ({len(unreadable)} in total): unknown format. Use the release "
            "that wrote the WAL."
        )
    _check_patterns("operation", arguments.operation, names)


def _snapshot(arguments: argparse.Namespace) -> Iterator[dict[str, Any]]:
    names = set(TABLES)
    for index, table, data in read_records(_folder(arguments.data, SNAPSHOT_FOLDER)):
        names.add(table)
        if _matches(table, arguments.table):
            yield {"index": index, "table": table, "record": describe_record(table, data, arguments.payloads)}
    _check_patterns("table", arguments.table, names)


def _folder(data: Path, name: str) -> Path:
    if (data / name).is_dir():
        return data / name
    nearby = sorted([*data.glob(f"data/{name}"), *data.glob(f"*/data/{name}")])
    example = f", such as {nearby[0].parent}" if nearby else ""
    raise CommandError(
        f"failed to inspect {data}: there is no {data / name}. Give the data directory of one node{example}", EXIT_USAGE
    )


def _matches(name: str, patterns: list[str] | None) -> bool:
    return patterns is None or any(fnmatchcase(name, pattern) for pattern in patterns)


def _check_patterns(kind: str, patterns: list[str] | None, names: set[str]) -> None:
    """Reject a misspelled filter. This runs last, because the data can contain names that this build lacks."""
    for pattern in patterns or ():
        if not any(fnmatchcase(name, pattern) for name in names):
            raise CommandError(f"--{kind} {pattern} matches no {kind}. Use: {', '.join(sorted(names))}", EXIT_USAGE)
