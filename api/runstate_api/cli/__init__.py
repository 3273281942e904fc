"""The `runstate` command.

Each command module has a `register(commands)` function. It adds the command's parser and sets `run` to a function that
takes the parsed arguments and returns the exit status. Heavy dependencies are imported only when a command runs, so
that `--help` is fast and a node starts watching its supervisor before it loads the server.
"""

import argparse
import sys
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

if sys.platform == "win32":  # before the commands import modules that Windows lacks
    sys.exit("runstate: the server and its commands do not run on Windows. Run them in WSL (`wsl --install`).")

from runstate_api.cli import completion, demo, mcp, meter
from runstate_api.cli.admin import backup, cluster, key, member, org, status, transfer, usage
from runstate_api.cli.control import cancel_and_wake, limits, pause, purge, retry, send, stop, unschedule
from runstate_api.cli.core.errors import EXIT_FAILED, EXIT_USAGE, CommandError
from runstate_api.cli.core.help import format_groups
from runstate_api.cli.core.messages import report
from runstate_api.cli.inspect import command as inspect_command
from runstate_api.cli.local import up
from runstate_api.cli.node import bootstrap, certs, config, recover, restore, serve
from runstate_api.cli.observe import events, explain, failed, holders, queues, runs, spending, tail, tasks, top, waits
from runstate_api.cli.spaces import commands as space_commands


class _Parser(argparse.ArgumentParser):
    # argparse exits with 2 by default, which `runstate status` uses for "no leader".
    def error(self, message: str) -> NoReturn:
        self.print_usage(sys.stderr)
        self.exit(EXIT_USAGE, f"{self.prog}: {message}\n")


class _Version(argparse.Action):
    # Look the version up on demand, because the lookup takes a quarter of a command's startup time.
    def __call__(self, parser: argparse.ArgumentParser, *_: Any) -> NoReturn:
        from importlib.metadata import PackageNotFoundError, version

        try:
            print(f"runstate {version('runstate-cluster')}")
        except PackageNotFoundError:
            print("runstate (not installed)")
        parser.exit()


def parser() -> argparse.ArgumentParser:
    """Build the parser for all commands. The command reference and shell completion are generated from it."""
    command: argparse.ArgumentParser = _Parser(
        prog="runstate",
        usage="%(prog)s [-h] [--version] COMMAND ...",
        epilog="Run `runstate COMMAND --help` for details of a command.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    command.add_argument("--version", action=_Version, nargs=0, help="show the version and exit")
    commands = command.add_subparsers(prog="runstate", metavar="COMMAND", required=True, help=argparse.SUPPRESS)
    for module in (up, demo, mcp, meter):
        module.register(commands)
    for module in (status, runs, tasks, queues, holders, waits, spending, events, explain, tail, top):
        module.register(commands)
    for module in (failed, retry, cancel_and_wake, send, stop, purge, pause, unschedule, limits):
        module.register(commands)
    for module in (org, space_commands, key, usage):
        module.register(commands)
    for module in (serve, cluster, member, config, transfer, bootstrap):
        module.register(commands)
    for module in (backup, restore, recover, inspect_command, certs):
        module.register(commands)
    completion.register(commands, command)
    command.description = f"A self-hosted coordination cluster for agent swarms.\n\n{format_groups(commands)}"
    return command


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command and return its exit status. A `CommandError` is printed to standard error."""
    arguments = parser().parse_args(argv)
    run: Callable[[argparse.Namespace], int] = arguments.run
    try:
        return run(arguments)
    except CommandError as error:
        report(str(error))
        return error.exit_status
    except MemoryError as error:
        detail = f" ({error})" if error.args else ""
        print(f"runstate: out of memory{detail}; run the command with a higher memory limit", file=sys.stderr)
        return EXIT_FAILED
    except BrokenPipeError:
        return EXIT_FAILED
    except KeyboardInterrupt:
        return 130
