"""`runstate config check`: validate a node's configuration and show each effective value with its source.

The command reads the same files as a starting node and changes nothing. It prints file names, never their contents.
"""

import argparse
import json
import os
import shlex
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.table import table
from runstate_api.cli.core.types import Commands
from runstate_api.cli.node.options import add_node_options, node_config_with_origins
lazy from runstate_api.auth.credentials import KeyFileError, read_keys
lazy from runstate_api.http.tls import load_certificate
lazy from runstate_cluster.config.node_config import NodeConfig
lazy from runstate_cluster.storage.data_directory import check_location
lazy from runstate_cluster.tls.contexts import CertificateError
lazy from runstate_cluster.tls.reloader import certificates_of


def register(commands: Commands) -> None:
    config = commands.add_parser("config", help="check a node's configuration")
    check = config.add_subparsers(metavar="ACTION", required=True).add_parser(
        "check",
        help="validate a node's configuration and show the effective values",
        description="Validate a node's configuration and the files that it refers to, without starting the node. "
        "Print each effective value with its source, or one line per problem. Exit status: 0 valid, 64 invalid.",
    )
    check.add_argument("--json", action="store_true", help="print each option's value and source as JSON")
    add_node_options(check)
    check.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    found = node_config_with_origins(arguments)
    if problems := list(find_problems(found.config)):
        raise CommandError("invalid node configuration:\n  " + "\n  ".join(problems), EXIT_USAGE)
    if (unsuitable := check_location(found.config.data)) is not None:
        print(f"runstate: warning: data = {str(found.config.data)!r}: {unsuitable.reason}", file=sys.stderr)
    values = msgspec.to_builtins(found.config, enc_hook=str)
    if arguments.json:
        print(json.dumps({name: {"value": values[name], "from": found.origins[name]} for name in values}, indent=2))
    else:
        print(
            table(("OPTION", "VALUE", "SOURCE"), [(name, _text(values[name]), found.origins[name]) for name in values])
        )
    return 0


def find_problems(config: NodeConfig) -> Iterator[str]:
    """Check the files and the data directory that a valid configuration refers to, and yield one line per problem."""
    checks: list[Callable[[], object]] = [
        lambda: read_keys(config.operator_key_file, "operator_key_file"),
        lambda: read_keys(config.metrics_key_file, "metrics_key_file"),
        lambda: certificates_of(config),
        lambda: load_certificate(config),
    ]
    for check in checks:
        try:
            check()
        except (KeyFileError, CertificateError) as error:
            yield str(error)
    yield from _check_data_directory(config.data)
    if config.backup_filter is not None and shutil.which(program := shlex.split(config.backup_filter)[0]) is None:
        yield f"backup_filter: the program {program!r} was not found; install it, or give its full path"


def _check_data_directory(path: Path) -> Iterator[str]:
    if (unsuitable := check_location(path)) is not None and unsuitable.refused:
        yield f"data = {str(path)!r}: {unsuitable.reason}"
    existing = next(folder for folder in (path, *path.parents) if folder.exists())
    if not os.access(existing, os.W_OK | os.X_OK):
        yield f"data = {str(path)!r}: no write permission for {existing}; run this command as the node's user"


def _text(value: object) -> str:
    match value:
        case None | "" | []:
            return "-"
        case bool():
            return str(value).lower()
        case dict():
            return ",".join(f"{name}={text}" for name, text in value.items())
        case list() | tuple():
            return ",".join(map(str, value))
    return str(value)
