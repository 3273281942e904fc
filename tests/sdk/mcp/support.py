"""Call tools through the official MCP client."""

import asyncio
import functools
import subprocess
from contextlib import asynccontextmanager

from mcp import Client

from chaos.harness.waiting import HANG_SECONDS
from runstate.mcp.agents import Agents
from runstate.mcp.server import build


class Caller:
    """Calls the tools as methods, and returns their structured results."""

    def __init__(self, client, **defaults):
        self.client = client
        self._defaults = defaults

    def named(self, agent):
        return Caller(self.client, agent=agent)

    async def error(self, tool, **arguments):
        result = await self.client.call_tool(tool, self._defaults | arguments)
        assert result.is_error, result
        return result.content[0].text

    def __getattr__(self, tool):
        async def call(**arguments):
            result = await self.client.call_tool(tool, self._defaults | arguments)
            assert not result.is_error, result.content
            return result.structured_content

        return call


@asynccontextmanager
async def serving(settings):
    """Run a server in this process."""
    agents = Agents(settings)
    idling = asyncio.create_task(agents.release_idle())
    try:
        async with Client(build(agents, settings)) as client:
            yield Caller(client)
    finally:
        idling.cancel()
        await agents.close()


@asynccontextmanager
async def two_agents(settings):
    async with serving(settings) as server:
        yield server.named("ann"), server.named("bob")


def in_loop(test):
    @functools.wraps(test)
    def run(*args, **kwargs):
        asyncio.run(test(*args, **kwargs))

    return run


async def until(call, condition):
    """Repeat a call until its result meets the condition, and return that result."""
    async with asyncio.timeout(HANG_SECONDS):
        while not condition(result := await call()):
            await asyncio.sleep(0.02)
    return result


def git(directory, *arguments):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    subprocess.run(["git", "-C", directory, *identity, *map(str, arguments)], check=True, capture_output=True)


def repository(path):
    """Create a repository that contains `src/x.py`."""
    (path / "src").mkdir(parents=True, exist_ok=True)
    (path / "src/x.py").touch()
    git(path, "init")
    git(path, "add", ".")
    git(path, "commit", "-m", "first")
    return path
