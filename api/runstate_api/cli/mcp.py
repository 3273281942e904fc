"""`runstate mcp`: run the SDK's MCP server.

The arguments repeat those of `runstate.mcp.command`, because importing the SDK would slow down every command.
"""

import argparse

from runstate_api.cli.core.types import Commands
lazy from runstate.mcp.command import run


def register(commands: Commands) -> None:
    serve = commands.add_parser(
        "mcp",
        help="give an agent locks, jobs and messages over MCP",
        description="Serve one agent over the Model Context Protocol on standard input and output. An MCP client, such "
        "as a coding agent, starts this command. It needs the `mcp` extra.",
    )
    check = serve.add_subparsers(metavar="ACTION").add_parser(
        "check",
        help="fail if another agent has locked a path",
        description="Exit with status 1 if another agent holds a lock on one of the files, or on a file in one of the "
        "directories. Use it in pre-commit and editor hooks.",
    )
    check.add_argument("paths", metavar="PATH", nargs="*", help="files or directories")
    for command in (serve, check):
        for flag, metavar, text in (
            ("--env-file", "PATH", "file with the RUNSTATE_* settings, such as .runstate/env"),
            ("--run", "NAME", "run in which the agents meet (default: mcp) [RUNSTATE_RUN]"),
            ("--agent", "NAME", "name of this agent (default: generated) [RUNSTATE_AGENT]"),
            ("--root", "DIR", "directory that relative paths start from (default: the working directory)"),
        ):
            name = "mcp_" + flag[2:].replace("-", "_")
            command.add_argument(flag, dest=name, metavar=metavar, default=argparse.SUPPRESS, help=text)
    serve.add_argument(
        "--per-repository",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="share jobs, results and messages only within this repository (default: yes)",
    )
    serve.add_argument(
        "--lease",
        metavar="DURATION",
        help="how long a killed server keeps its locks (default: 30s, or 2m while the cluster is slow)",
    )
    serve.add_argument(
        "--idle", metavar="DURATION", default="30m", help="release everything after this long idle (default: 30m)"
    )
    serve.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    return run(arguments)
