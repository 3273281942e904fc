"""Real server processes, driven by the official stdio client."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import tomllib
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from mcp import Client, StdioServerParameters
from mcp.client.stdio import stdio_client

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from ops.docgen import pages
from tests.sdk.mcp.support import Caller, git, in_loop, repository, until
from tests.sdk.support.settings import empty_space

pytestmark = [
    pytest.mark.slow,
    pytest.mark.real_time("a server has 3 s to release its leases at exit, and then its client kills it"),
]

MODULE = [sys.executable, "-m", "runstate.mcp"]
CLI = [sys.executable, "-m", "runstate_api.cli", "mcp"]
PRE_COMMIT = """\
#!/bin/sh
git diff --cached --name-only --no-renames -z |
    xargs -0 runstate mcp check --env-file /path/to/.runstate/env --
"""


@pytest.fixture
def project(tmp_path):
    """A repository with the file that `runstate up` writes, for a key with the default permissions."""
    root = repository(tmp_path / "project")
    (root / ".runstate").mkdir()
    with empty_space() as (space, _):
        (root / ".runstate/env").write_text("".join(f"{name}={value}\n" for name, value in space.environ().items()))
        for name in [name for name in os.environ if name.startswith("RUNSTATE_")]:
            del os.environ[name]  # subprocesses must use the file
        yield root


@asynccontextmanager
async def started(directory, *command, **options):
    server = StdioServerParameters(command=command[0], args=[*map(str, command[1:])], cwd=directory)
    async with Client(stdio_client(server, errlog=sys.__stderr__), **options) as client:
        yield Caller(client)


async def pid(agent):
    return int((await agent.status())["agent"].rpartition("-")[2])


async def hold_a_lock_and_a_task(agent):
    await agent.task_add(title="fix")
    assert (await agent.task_next())["task"]["attempt"] == 1
    assert (await agent.lock(paths=["src/x.py"]))["acquired"]


@in_loop
async def test_leases_outlive_an_idle_period_but_not_a_killed_server(project, tmp_path):
    git(project, "worktree", "add", tmp_path / "worktree")
    flags = ["--env-file", project / ".runstate/env", "--lease", "4s"]
    async with (
        started(project, *MODULE, *flags) as first,
        started(tmp_path / "worktree", *CLI, *flags, mode="legacy") as second,
    ):
        victim = await pid(first)
        await hold_a_lock_and_a_task(first)
        await first.once_begin(key="report")
        assert not (await second.lock(paths=["./src/x.py"], wait_seconds=9))["acquired"]
        assert (await second.task_next())["task"] is None
        assert (await second.once_begin(key="report"))["state"] == "running"
        assert "lost" not in await first.status()

        os.kill(victim, signal.SIGKILL)
        assert (await second.lock(paths=["./src/x.py"], wait_seconds=25))["acquired"]
        assert (await second.task_next(wait_seconds=25))["task"]["attempt"] == 2
        assert (await second.once_begin(key="report", wait_seconds=25))["state"] == "yours"


@pytest.mark.parametrize("ending", ["stdin", "sigterm"])
@in_loop
async def test_a_clean_exit_releases_everything_and_writes_only_protocol(project, ending):
    async with started(project, *MODULE) as second:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        first = await asyncio.create_subprocess_exec(*MODULE, "--lease", "1h", cwd=project, **pipes)

        def send(method, params, **more):
            first.stdin.write(json.dumps({"jsonrpc": "2.0", "method": method, "params": params, **more}).encode())
            first.stdin.write(b"\n")

        try:
            client = {"name": "test", "version": "1"}
            send("initialize", {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client}, id=0)
            await first.stdout.readline()
            send("notifications/initialized", {})
            await second.task_add(title="fix")
            await second.lock(resources=["db"])
            for number, (name, arguments) in enumerate([("task_next", {}), ("lock", {"paths": ["src/x.py"]})], 1):
                send("tools/call", {"name": name, "arguments": arguments}, id=number)
                assert not json.loads(await first.stdout.readline())["result"]["isError"]
            send("tools/call", {"name": "lock", "arguments": {"resources": ["db"], "wait_seconds": 25}}, id=3)
            await until(second.status, lambda status: status["waiters"])

            first.stdin.close() if ending == "stdin" else first.terminate()
            assert await asyncio.wait_for(first.wait(), BEFORE_EXPIRY_SECONDS) == 0
            assert all(json.loads(line)["jsonrpc"] == "2.0" for line in (await first.stdout.read()).splitlines())
        finally:
            first.stdin.close()
            if first.returncode is None:
                first.kill()
                await first.wait()
        assert (await second.lock(paths=["src/x.py"]))["acquired"]
        assert (await second.task_next())["task"]["attempt"] == 1


@in_loop
async def test_the_documented_hook_stops_a_commit_unless_it_is_the_holders(project, monkeypatch):
    hook = project / ".git/hooks/pre-commit"
    hook.write_text(PRE_COMMIT.replace("/path/to/.runstate/env", str(project / ".runstate/env")))
    hook.chmod(0o755)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")

    def commit(text):
        (project / "src/x.py").write_text(text)
        git(project, "commit", "-am", text)

    async with started(project, *MODULE) as first:
        await hold_a_lock_and_a_task(first)
        commit("this process is the holder's client")
        async with started(project, *MODULE):
            with pytest.raises(subprocess.CalledProcessError) as refused:
                commit("now it is the client of two agents")
            assert b"'src/x.py' is locked by" in refused.value.stderr
    commit("the holder has exited")


def documented():
    text = "".join((pages.DOCS / page).read_text() for page in ("mcp.md", "reference/mcp.md"))
    return re.findall(r"^```(\w+)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


@in_loop
async def test_documented_configurations_share_work_within_a_repository_only(project, tmp_path):
    worktree, clone, other = tmp_path / "worktree", tmp_path / "clone", repository(tmp_path / "other")
    git(project, "worktree", "add", worktree)
    git(project, "clone", project, clone)

    def configured(block, directory):
        language, text = block
        (servers,) = (json.loads(text) if language == "json" else tomllib.loads(text)).values()
        paths = {"/path/to/runstate": Path(sys.executable).with_name("runstate"), "/path/to/project": directory}
        paths["/path/to/.runstate/env"] = project / ".runstate/env"
        command = [paths.get(word, word) for word in (servers["runstate"]["command"], *servers["runstate"]["args"])]
        return started(tmp_path if "--root" in command else directory, *map(str, command))

    claude_code, codex, desktop = [block for block in documented() if re.search("mcpServers|mcp_servers", block[1])]
    async with configured(claude_code, project) as first:
        await first.task_add(title="Fix the failing tests")
        await first.once_begin(key="test-report")
        await first.once_finish(key="test-report", result="3 failed")
        for block, directory in ((codex, worktree / "src"), (desktop, clone)):
            async with configured(block, directory) as agent:
                assert (await agent.task_next())["task"]["title"] == "Fix the failing tests"
                assert (await agent.once_begin(key="test-report"))["state"] == "done"
        async with configured(codex, other) as agent:
            assert (await agent.task_next())["task"] is None
            assert (await agent.once_begin(key="test-report"))["state"] == "yours"
