"""The command line. `runstate mcp` declares the same arguments, and passes them to `run`."""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from runstate._core.runtime.loop import run_async
from runstate._core.session.session import Session, Space
from runstate.config import process_holder
from runstate.config.units import parse_duration
from runstate.errors import ConfigError, RunstateError
from runstate.handles.scopes import ScopesAPI
from runstate.mcp import hooks
from runstate.mcp.locks import list_claims
from runstate.mcp.paths import KeyIndex, Resolver, repository_name, split_key
from runstate.mcp.settings import Settings, check_name

EXIT_LOCKED = 1
EXIT_USAGE = 64  # the statuses of the `runstate` command
EXIT_FAILED = 70


def main(argv: Sequence[str] | None = None) -> int:
    return run(parser().parse_args(argv))


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        self.print_usage(sys.stderr)
        self.exit(EXIT_USAGE, f"{self.prog}: {message}\n")


def parser() -> argparse.ArgumentParser:
    serve = _Parser(prog="python -m runstate.mcp", description="Serve one agent over MCP on standard input and output.")
    check = serve.add_subparsers(metavar="ACTION").add_parser("check", help="fail if another agent has locked a path")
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
    return serve


def run(arguments: argparse.Namespace) -> int:
    """Serve or check, and return the exit status. Messages go to standard error."""
    try:
        settings = _settings(arguments)
    except RunstateError as error:
        return _fail(str(error), EXIT_USAGE)
    return _check(settings, arguments.paths) if "paths" in arguments else _serve(settings)


def _settings(arguments: argparse.Namespace) -> Settings:
    given = {name: getattr(arguments, f"mcp_{name}", None) for name in ("env_file", "run", "agent", "root")}
    for name, value in given.items():
        if value == "":  # probably an unset variable: do not use a default
            raise ConfigError(f"--{name.replace('_', '-')} must not be empty")
    env_file, root = (
        Path(os.path.abspath(os.path.expanduser(path))) if path else None for path in (given["env_file"], given["root"])
    )
    if root is not None and not os.path.isdir(root):
        raise ConfigError(f"--root: {given['root']} is not a directory")
    lease = None if arguments.lease is None else parse_duration(arguments.lease, "--lease")
    idle = parse_duration(arguments.idle, "--idle")
    if lease is not None and not 1 <= lease <= 3600:
        raise ConfigError(f"--lease: must be from 1s to 1h, not {arguments.lease}")
    if idle < 1:
        raise ConfigError(f"--idle: must be at least 1s, not {arguments.idle}")
    agent = given["agent"] or os.environ.get("RUNSTATE_AGENT", "").strip()
    needs_repository = arguments.per_repository and "paths" not in arguments  # a check reads only locks
    return Settings(
        env_file=env_file,
        run=given["run"] and check_name(given["run"], "--run"),
        agent=check_name(agent, "--agent" if given["agent"] else "RUNSTATE_AGENT") if agent else None,
        root=root,
        lease_seconds=None if lease is None else round(lease),
        idle_seconds=idle,
        repository=repository_name(root or Path.cwd()) if needs_repository else None,
    )


def _serve(settings: Settings) -> int:
    try:
        from runstate.mcp.server import serve
    except ImportError as error:
        if (error.name or "").partition(".")[0] not in ("mcp", "pydantic"):
            raise
        project = "." if importlib.util.find_spec("runstate_api") else "./sdk"
        python = shlex.quote(sys.executable)
        return _fail(
            f"the MCP server needs version 2 of the Python package mcp ({error}). Install the `mcp` extra from a clone "
            f"of the runstate repository:\n  with pip: {python} -m pip install '{project}[mcp]'\n"
            f"  with uv:  uv {'tool install' if project == '.' else 'add'} '{project}[mcp]'",
            EXIT_FAILED,
        )
    asyncio.run(serve(settings))
    return 0


def _check(settings: Settings, paths: Sequence[str]) -> int:
    """The command for pre-commit and editor hooks."""
    try:
        conflicts = asyncio.run(find_conflicts(settings, paths))
    except RunstateError as error:
        return _fail(f"failed to check the locks: {error}", EXIT_FAILED)
    if not conflicts:
        return 0
    remedy = "Wait until the holder unlocks. If you are the holder, pass its name in --agent or RUNSTATE_AGENT."
    return _fail("\n".join([*conflicts, remedy]), EXIT_LOCKED)


async def find_conflicts(settings: Settings, paths: Sequence[str]) -> list[str]:
    """Describe each lock that another agent holds on these files or in these directories. Raises RunstateError."""
    if not paths:
        return []
    resolver = Resolver(settings.root or Path.cwd())
    keys = {key: path for path in paths for key in resolver.covering_keys(path)}
    session = Session(settings.client_options(process_holder()))
    try:
        run = await ScopesAPI(Space(session)).join(session.config.run)
        claims = await list_claims(Space(session), run.id)
    finally:
        await run_async(session.close())
    server = None if settings.agent else hooks.own_server()
    conflicts = []
    index = KeyIndex(keys)
    for claim in claims:
        if not index.overlapping(claim["key"]):
            continue
        session_id = claim["holderSession"]
        if claim["holder"] == settings.agent or (server and session_id.startswith(hooks.session_prefix(server))):
            hooks.note_activity(session_id)
        else:
            path = keys.get(claim["key"], split_key(claim["key"])[1])
            conflicts.append(f"{path!r} is locked by {claim['holder']!r} since {claim['acquiredAt']}")
    return conflicts


def _fail(message: str, status: int) -> int:
    print(f"runstate: {message}", file=sys.stderr)
    return status
