"""Declare the MCP tools and serve them over stdio. This is the only module that imports the `mcp` package.

The docstrings of the tools are what the model reads.
"""

# ruff: noqa: B006  (the defaults are for the schemas, and pydantic copies them)

import asyncio
import inspect
import os
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Annotated, Any, Literal

from mcp.server import MCPServer
from mcp.server.mcpserver.exceptions import ToolError
from mcp.types import ToolAnnotations
from pydantic import AfterValidator, Field

from runstate.mcp import hooks, locks, messages, results, status, tasks
from runstate.mcp.agents import Agents, CallFailed, Result
from runstate.mcp.settings import Settings
from runstate.version import __version__

WAIT_SECONDS_MAX = 25.0
# A text is returned whole, and Claude Code would move a result of over 50,000 characters to a file.
TOOL_META = {"anthropic/maxResultSizeChars": 100_000}

INSTRUCTIONS = """\
runstate coordinates you with other agents that work at the same time. Call `lock` before you edit a file, and \
`unlock` when you are done with it. Use `task_next` to get shared work, `once_begin` before expensive work that others \
may also need, and `send` and `inbox` to talk to other agents.
You keep what you hold without sending heartbeats, until you release it, exit, or make no runstate call for {idle:g} \
minutes. If a result has a `lost` list, you no longer hold those items: stop working on them, or acquire them again."""

Label = Annotated[
    str,
    Field(
        description="Your name, if you were given one or are a subagent. Pass the same name in every call, because "
        "each name has its own locks, task and inbox. Otherwise omit it."
    ),
]
Wait = Annotated[
    float,
    Field(ge=0, description=f"Seconds to wait, at most {WAIT_SECONDS_MAX:g}. To wait longer, call again."),
    AfterValidator(lambda seconds: min(seconds, WAIT_SECONDS_MAX)),
]
Paths = Annotated[
    list[str],
    Field(description="Files, absolute or relative to the project directory. No directories or glob patterns."),
]
Resources = Annotated[
    list[str], Field(description="Names that the agents agree on for anything else, such as 'staging-db'.")
]
Cursor = Annotated[str, Field(description="The `next_cursor` of the previous page.")]
TaskId = Annotated[str, Field(description="The `task_id` that task_next returned.")]
Key = Annotated[str, Field(description="Names the work exactly as other agents would, such as 'test-report:3f2a9c1'.")]


class _Tools:
    def __init__(self, agents: Agents) -> None:
        self._agents = agents

    async def _call(self, agent: str, tool: Callable[..., Awaitable[Result]], *arguments: Any) -> Result:
        try:
            return await self._agents.call(agent, tool, *arguments)
        except CallFailed as error:
            raise ToolError(str(error)) from None

    async def lock(
        self, paths: Paths = [], resources: Resources = [], wait_seconds: Wait = 0, agent: Label = ""
    ) -> Result:
        """Lock files or named resources before you change them, so that no other agent does at the same time.

        List everything you need in one call: you get all of it or nothing. Files need not exist yet, and locking what
        you already hold succeeds. If `acquired` is false, `conflicts` names the holders, and you must not proceed.
        """
        return await self._call(agent, locks.lock, paths, resources, wait_seconds)

    async def unlock(
        self,
        paths: Paths = [],
        resources: Resources = [],
        all: Annotated[bool, Field(description="Release all of your locks.")] = False,
        agent: Label = "",
    ) -> Result:
        """Release your locks as soon as your changes are finished, so that other agents can continue.

        Pass `paths` or `resources`, or set `all`. Items that you do not hold are listed in `not_held`.
        """
        return await self._call(agent, locks.unlock, paths, resources, all)

    async def locks(self, cursor: Cursor = "", agent: Label = "") -> Result:
        """List the locked files and resources of all agents, to choose work that does not conflict with theirs."""
        return await self._call(agent, locks.locks, cursor)

    async def task_add(
        self,
        title: Annotated[str, Field(description="One line of up to 200 characters, unique among the tasks.")],
        details: Annotated[str, Field(description="Everything that an agent needs to know to do the task.")] = "",
        priority: Annotated[int, Field(ge=-1_000_000, le=1_000_000, description="Higher starts first.")] = 0,
        agent: Label = "",
    ) -> Result:
        """Add a task that any agent can take with task_next. If the title exists, `created` is false."""
        return await self._call(agent, tasks.add, title, details, priority)

    async def task_next(self, wait_seconds: Wait = 0, agent: Label = "") -> Result:
        """Take the pending task with the highest priority. `task` is null if none is ready.

        No other agent gets the task while you have it. End it with task_done or task_fail: until then, this tool
        returns the same task. If `attempt` is above 1, another agent may have done part of the work, and
        `previous_error` says why it stopped.
        """
        return await self._call(agent, tasks.take_next, wait_seconds)

    async def task_done(
        self,
        task_id: TaskId,
        result: Annotated[str, Field(description="The outcome, which other agents read with `tasks`.")] = "",
        agent: Label = "",
    ) -> Result:
        """Mark your task as succeeded. This does not release your locks."""
        return await self._call(agent, tasks.done, task_id, result)

    async def task_fail(
        self,
        task_id: TaskId,
        error: Annotated[str, Field(description="What went wrong. The first 4,096 characters are kept.")],
        retry: Annotated[bool, Field(description="False if another attempt cannot succeed.")] = True,
        agent: Label = "",
    ) -> Result:
        """Give up your task, also if it must wait for other work. The next agent to take it sees your `error`.

        It becomes `pending` with a delay of some minutes, or `failed` without `retry` or after its last attempt.
        """
        return await self._call(agent, tasks.fail, task_id, error, retry)

    async def task_retry(
        self,
        task_id: Annotated[str, Field(description="The `task_id` of a failed or delayed task.")],
        agent: Label = "",
    ) -> Result:
        """Make a failed or delayed task ready for task_next at once. Call it only after the cause has been fixed.

        A failed task gets a new `task_id` and new attempts.
        """
        return await self._call(agent, tasks.retry, task_id)

    async def tasks(
        self,
        state: Literal["all", "pending", "running", "succeeded", "failed"] = "all",
        task_id: Annotated[str, Field(description="Return only this task, with its details or complete result.")] = "",
        cursor: Cursor = "",
        agent: Label = "",
    ) -> Result:
        """List the tasks, oldest first, with their states, holders and results. This takes no task."""
        return await self._call(agent, tasks.tasks, state, task_id, cursor)

    async def once_begin(self, key: Key, wait_seconds: Wait = 0, agent: Label = "") -> Result:
        """Call this before expensive work whose result other agents may also need, so that it is done only once.

        If `state` is `done`, use `result` and skip the work. If it is `yours`, do the work and call once_finish. If it
        is `running`, another agent is doing it: call again with `wait_seconds`.
        """
        return await self._call(agent, results.begin, key, wait_seconds)

    async def once_finish(
        self,
        key: Key,
        result: Annotated[str, Field(description="The result to share. It cannot be changed later.")] = "",
        error: Annotated[str, Field(description="Instead of `result`: why you failed. Another agent can try.")] = "",
        agent: Label = "",
    ) -> Result:
        """Publish the result of work that once_begin assigned to you, or report that it failed."""
        return await self._call(agent, results.finish, key, result, error)

    async def send(
        self,
        to: Annotated[str, Field(description="The recipient's exact name, such as a `holder` or a message's `from`.")],
        text: str,
        agent: Label = "",
    ) -> Result:
        """Send a message to one agent. It is kept until that agent calls inbox, even if it has not started yet.

        Replies go to your name. A generated name changes when your server restarts.
        """
        return await self._call(agent, messages.send, to, text)

    async def inbox(
        self,
        ack: Annotated[list[str], Field(description="The IDs of messages that you have read.")] = [],
        wait_seconds: Wait = 0,
        agent: Label = "",
    ) -> Result:
        """Read the messages that other agents sent you. Check between steps, since you are not notified.

        A message is returned by every call until you pass its ID in `ack`.
        """
        return await self._call(agent, messages.inbox, ack, wait_seconds)

    async def take(
        self,
        quota: Annotated[str, Field(description="The name of a rate limit that the user has set up.")],
        units: Annotated[int, Field(ge=1)] = 1,
        wait_seconds: Wait = 0,
        agent: Label = "",
    ) -> Result:
        """Take units of a shared rate limit before you use the service that it protects. Proceed only if `granted`."""
        return await self._call(agent, status.take, quota, units, wait_seconds)

    async def status(self, cursor: Cursor = "", agent: Label = "") -> Result:
        """Show your name, what each agent holds and waits for, and the number of tasks in each state."""
        return await self._call(agent, status.status, cursor)


class _Server(MCPServer[None]):
    async def call_tool(self, name: str, arguments: dict[str, Any], context: Any = None) -> Any:
        """Reject unknown arguments. The library ignores them, so a misspelled `agent` would act as another agent."""
        for tool in await self.list_tools():
            valid = tool.input_schema["properties"]
            if tool.name == name and (unknown := ", ".join(repr(key) for key in arguments if key not in valid)):
                raise ToolError(f"Nothing was done: {name} does not take {unknown:.200}. It takes: {', '.join(valid)}.")
        return await super().call_tool(name, arguments, context)


def build(agents: Agents, settings: Settings) -> MCPServer[None]:
    """Return an MCP server with all tools."""
    instructions = INSTRUCTIONS.format(idle=settings.idle_seconds / 60)
    server = _Server("runstate", instructions=instructions, version=__version__, log_level="WARNING")
    for name, tool in inspect.getmembers(_Tools(agents), inspect.ismethod):
        if not name.startswith("_"):
            reads = name in ("locks", "tasks", "status")
            hints = ToolAnnotations(read_only_hint=reads, destructive_hint=False, open_world_hint=False)
            server.add_tool(tool, description=inspect.getdoc(tool), annotations=hints, meta=TOOL_META)
    return server


async def serve(settings: Settings) -> None:
    """Serve until standard input is closed or a signal arrives, then release everything."""
    agents = Agents(settings)
    stop = asyncio.Event()
    for name in ("SIGTERM", "SIGINT", "SIGHUP"):
        with suppress(NotImplementedError, AttributeError):  # Windows
            asyncio.get_running_loop().add_signal_handler(getattr(signal, name), stop.set)
    with hooks.registered():
        serving = asyncio.create_task(build(agents, settings).run_stdio_async())
        serving.add_done_callback(lambda _: stop.set())
        idling = asyncio.create_task(agents.release_idle())
        await stop.wait()
        idling.cancel()
        await agents.close()
    if not serving.done():
        os._exit(0)  # a thread that cannot be interrupted is reading standard input, and would block a normal exit
    serving.result()
