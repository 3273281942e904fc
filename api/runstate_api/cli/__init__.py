"""The `runstate` command.

Each command module has a `register(commands)` function. It adds the command's parser and sets `run` to a function that
takes the parsed arguments and returns the exit status. Heavy dependencies are imported only when a command runs, so
that `--help` is fast and a node starts watching its supervisor before it loads the server.
"""

import argparse
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any, NoReturn
lazy from importlib.metadata import PackageNotFoundError, version

if sys.platform == "win32":  # before the commands import modules that Windows lacks
    sys.exit("runstate: the server and its commands do not run on Windows. Run them in WSL (`wsl --install`).")

from runstate_api.cli.core.errors import EXIT_FAILED, EXIT_USAGE, CommandError
from runstate_api.cli.core.help import format_groups
from runstate_api.cli.core.messages import report

# The module of each command, except `completion`, which needs them all.
MODULES = {
    "up": "local.up",
    **{name: name for name in ("demo", "map", "mcp", "meter", "space")},
    **{name: f"observe.{name}" for name in ("runs", "jobs", "queues", "holders", "waits", "spending", "events")},
    **{name: f"observe.{name}" for name in ("explain", "export", "tail", "top", "failed", "questions")},
    **{name: f"control.{name}" for name in ("retry", "fork", "send", "stop", "purge", "pause", "unschedule")},
    "limits": "control.limits",
    "resume": "control.pause",
    "answer": "control.send",
    **dict.fromkeys(("cancel", "wake"), "control.cancel_and_wake"),
    **{name: f"admin.{name}" for name in ("status", "org", "key", "usage", "cluster", "member", "transfer", "backup")},
    "verify": "admin.backup",
    "node": "node.serve",
    **{name: f"node.{name}" for name in ("config", "bootstrap", "restore", "recover", "certs")},
    "inspect": "inspect.command",
}


class _Parser(argparse.ArgumentParser):
    # argparse exits with 2 by default, which `runstate status` uses for "no leader".
    def error(self, message: str) -> NoReturn:
        self.print_usage(sys.stderr)
        self.exit(EXIT_USAGE, f"{self.prog}: {message}\n")


class _Version(argparse.Action):
    # Look the version up on demand, because the lookup takes a quarter of a command's startup time.
    def __call__(self, parser: argparse.ArgumentParser, *_: Any) -> NoReturn:
        try:
            print(f"runstate {version('runstate-cluster')}")
        except PackageNotFoundError:
            print("runstate (not installed)")
        parser.exit()


def parser(name: str = "") -> argparse.ArgumentParser:
    """Build the parser for all commands, or only for `name` if that is one, which saves importing the others."""
    command: argparse.ArgumentParser = _Parser(
        prog="runstate",
        usage="%(prog)s [-h] [--version] COMMAND ...",
        epilog="Run `runstate COMMAND --help` for details of a command.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    command.add_argument("--version", action=_Version, nargs=0, help="show the version and exit")
    commands = command.add_subparsers(prog="runstate", metavar="COMMAND", required=True, help=argparse.SUPPRESS)
    if name in MODULES:
        import_module(f"{__name__}.{MODULES[name]}").register(commands)
        return command
    for module in dict.fromkeys(MODULES.values()):
        import_module(f"{__name__}.{module}").register(commands)
    import_module(f"{__name__}.completion").register(commands, command)
    command.description = f"A self-hosted coordination cluster for agent swarms.\n\n{format_groups(commands)}"
    return command


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command and return its exit status. A `CommandError` is printed to standard error."""
    words = sys.argv[1:] if argv is None else argv
    arguments = parser(words[0] if words else "").parse_args(words)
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
