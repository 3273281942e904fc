"""The `runstate` command: one file a group of commands, put together here.

A command's module has `register(commands)`, which adds its parser and sets `run` to a function from the parsed
arguments to an exit status. Nothing heavy is imported before a command runs, so that `--help` answers at once and a
node watches its supervisor before it loads anything.
"""

import argparse
import sys
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

from runstate_api.cli import completion, demo
from runstate_api.cli.admin import backup, cluster, key, org, status, transfer, usage
from runstate_api.cli.core.errors import EXIT_FAILED, EXIT_USAGE, CommandError
from runstate_api.cli.inspect import command as inspect_command
from runstate_api.cli.local import up
from runstate_api.cli.node import bootstrap, certs, config, recover, restore, serve
from runstate_api.cli.observe import events, explain, holders, queues, runs, tail, tasks, top, waits
from runstate_api.cli.spaces import commands as space_commands


class _Parser(argparse.ArgumentParser):
    # argparse would exit with 2, which is what `runstate status` says when there is no leader.
    def error(self, message: str) -> NoReturn:
        self.print_usage(sys.stderr)
        self.exit(EXIT_USAGE, f"{self.prog}: {message}\n")


class _Version(argparse.Action):
    # Only who asks pays for it: looking it up takes a quarter of the time in which a command starts.
    def __call__(self, parser: argparse.ArgumentParser, *_: Any) -> NoReturn:
        from importlib.metadata import PackageNotFoundError, version

        try:
            print(f"runstate {version('runstate-cluster')}")
        except PackageNotFoundError:
            print("runstate (not installed)")
        parser.exit()


def parser() -> argparse.ArgumentParser:
    """The whole command line; also what the reference in the documentation is generated from."""
    command: argparse.ArgumentParser = _Parser(
        prog="runstate",
        description="A self-hosted coordination cluster for agent swarms.",
        epilog="`runstate up` starts a cluster on this machine. `runstate COMMAND --help` says more about a command.",
    )
    command.add_argument("--version", action=_Version, nargs=0, help="show program's version number and exit")
    commands = command.add_subparsers(metavar="COMMAND", required=True)
    for module in (up, demo, status, runs, tasks, queues, holders, waits, events, explain, tail, top):
        module.register(commands)
    for module in (org, space_commands, key, usage):
        module.register(commands)
    for module in (serve, cluster, config, transfer, bootstrap, backup, restore, recover, inspect_command, certs):
        module.register(commands)
    completion.register(commands, command)
    return command


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command line and return its exit status; what went wrong is one message on standard error."""
    arguments = parser().parse_args(argv)
    run: Callable[[argparse.Namespace], int] = arguments.run
    try:
        return run(arguments)
    except CommandError as error:
        print(f"runstate: {error}", file=sys.stderr)
        return error.exit_status
    except BrokenPipeError:
        return EXIT_FAILED
    except KeyboardInterrupt:
        return 130
