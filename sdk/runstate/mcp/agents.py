"""The agents of one server process: their connections, their runs, their leases, and the life cycle of a tool call."""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

from runstate._core.runtime.loop import run_async
from runstate._core.session.lease import Lease
from runstate._core.session.session import Session, Space
from runstate._core.work import deliveries
from runstate.config import Options, process_holder
from runstate.errors import (
    AuthError,
    LeaseLostError,
    NotFoundError,
    RunstateError,
    StoppedError,
    UnavailableError,
    ValidationError,
)
from runstate.handles.mailbox_settings import MailboxesAPI
from runstate.handles.scopes import ScopeHandle, ScopesAPI
from runstate.mcp import hooks, pages
from runstate.mcp.settings import Settings, check_name

Result = dict[str, Any]

CALL_SECONDS = 45.0  # the longest wait plus slow requests; MCP clients commonly give up after 60 s
EXIT_SECONDS = 3.0  # clients kill a server about 4 s after closing its input
TEXT_BYTES = 60_000  # the cluster stores values of up to 64 KiB

logger = logging.getLogger("runstate")


@dataclass(frozen=True)
class Held:
    """Something that an agent holds under a lease.

    Attributes:
        kind: `lock`, `task`, `once` or `message`.
        key: Identifies it within its kind.
        view: How tool results show it.
        lease: The lease, which the SDK renews.
        release: Gives it back without counting a failed attempt. It runs on the private loop.
    """

    kind: str
    key: str
    view: Mapping[str, Any]
    lease: Lease
    release: Callable[[], Awaitable[object]] = field(repr=False)


@dataclass(frozen=True)
class HeldDelivery(Held):
    """A task or a message."""

    received: deliveries.LeasedMessage

    @classmethod
    def of(cls, kind: str, key: str, view: Result, received: deliveries.LeasedMessage) -> HeldDelivery:
        return cls(kind, key, view, received.lease, lambda: received.finish("take-back"), received)


@dataclass(frozen=True)
class Runs:
    """The run for an agent's locks, and the run for everything else. `--no-per-repository` makes them one."""

    locks: ScopeHandle
    work: ScopeHandle


class Agent:
    """One named agent. It has a session of its own, so the cluster keeps the subagents of a process apart."""

    def __init__(self, name: str, settings: Settings) -> None:
        self.name = name
        self.settings = settings
        self.session = Session(Options())
        self.session.id = hooks.session_prefix(os.getpid()) + self.session.id
        self.space = Space(self.session)
        self.calls = 0  # in progress
        self.active_at = 0.0
        self._runs: dict[str, ScopeHandle] = {}  # by name
        self._held: dict[tuple[str, str], Held] = {}
        self._acquiring: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()
        self._lost: list[Result] = []
        self._background: set[asyncio.Task[Any]] = set()

    async def join(self) -> Runs:
        """Return the agent's runs. If one has ended, raise StoppedError once, and join its successor the next time."""
        options = self.settings.client_options(self.name)
        if options != self.session.options:
            self.session.restore(options)
        runs = self._runs
        for name, run in runs.items():
            try:
                state = (await run.status())["effective"]
            except NotFoundError:
                state = "DELETED"
            if state != "ACTIVE":
                raise StoppedError(f"it is {state.lower()}", details={"run": name})
        if not runs:
            names = self.settings.run_names(self.session.config.run)
            runs = self._runs = {name: await ScopesAPI(self.space).join(name) for name in names}
        handles = list(runs.values())
        return Runs(locks=handles[0], work=handles[-1])

    async def leave_runs(self) -> None:
        """Give up everything after a run has ended."""
        self._runs = {}
        await self.release_all("the run ended")

    @asynccontextmanager
    async def acquiring(self, kind: str, keys: Iterable[str]) -> AsyncIterator[None]:
        """Serialize the agent's parallel calls for the same key, which would otherwise wait for each other's lease."""
        async with AsyncExitStack() as stack:
            for key in sorted(keys):
                await stack.enter_async_context(self._acquiring.setdefault((kind, key), asyncio.Lock()))
            yield

    def hold(self, held: Held) -> None:
        self._collect_lost()
        self._held[held.kind, held.key] = held

    def holding(self, kind: str) -> dict[str, Held]:
        """Return the valid leases of a kind by key, oldest first."""
        self._collect_lost()
        return {held.key: held for held in self._held.values() if held.kind == kind}

    async def finish[T](self, held: Held, report: Callable[[], Awaitable[T]]) -> T:
        """Report the outcome of held work, even if the call is cancelled. After an error, the agent still has it."""

        async def finish() -> T:
            try:
                return await report()
            except RunstateError:
                self._held.setdefault((held.kind, held.key), held)
                raise

        self._held.pop((held.kind, held.key), None)
        return await asyncio.shield(self._spawn(finish()))

    async def release(self, leases: Iterable[Held]) -> None:
        """Give leases back, even if the call is cancelled. One that cannot be released expires."""
        if leases := list(leases):
            await asyncio.wait([self._release(leases)])

    async def release_all(self, reason: str) -> None:
        """Give back every lease, and report each as lost for this reason."""
        self._collect_lost()
        for held in self._held.values():
            self._note_lost(held, reason)
        await self.release(self._held.values())

    def take_lost(self) -> Result:
        """Return the result fields for the lost leases that have not been reported yet, as many as fit."""
        self._collect_lost()
        report = pages.abridge("lost", self._lost, "Your next call lists them.", pages.SIDE_LIST_BYTES)
        del self._lost[: len(report["lost"])]
        return report if report["lost"] else {}

    async def close(self) -> None:
        await self.release(self._held.values())
        await asyncio.gather(*self._background, return_exceptions=True)
        hooks.take_activity(self.session.id)

    async def queue_id(self, name: str, **settings: Any) -> str:
        """Return the ID of a queue, creating it with these settings if necessary."""
        try:
            return await run_async(deliveries.mailbox_id(self.space, name))
        except NotFoundError:
            return (await MailboxesAPI(self.space).ensure(name, **settings))["id"]

    async def receive(self, run: ScopeHandle, queue_id: str, wait_seconds: float) -> deliveries.LeasedMessage | None:
        """Lease the next task or message and keep renewing it. A `Delivery` is renewed only inside a `with` block."""

        async def receive() -> deliveries.LeasedMessage | None:
            source = deliveries.Source(
                self.space.pin(),
                run.id,
                queue_id,
                admission=False,
                lease_seconds=self.settings.lease_seconds,
                wait_ms=wait_seconds * 1000,
                descendants=False,
            )
            received = await deliveries.receive(source)
            if received is not None:
                received.lease.raise_if_lost()
                received.start()
            return received

        return await run_async(receive(), deliveries.return_abandoned)

    def _collect_lost(self) -> None:
        for held in [held for held in self._held.values() if held.lease.is_lost]:
            self._note_lost(held, str(held.lease.signal.reason or "the lease could not be renewed in time"))
            self._release([held])  # the cluster may still count it as held

    def _note_lost(self, held: Held, reason: str) -> None:
        if held.kind != "message":  # it is simply delivered again
            self._lost.append({"kind": held.kind, **held.view, "reason": reason})

    def _release(self, leases: list[Held]) -> asyncio.Task[None]:
        async def release(held: Held) -> None:
            try:
                await held.release()
            except RunstateError as error:
                logger.info("failed to release the %s %r, so its lease will expire: %s", held.kind, held.key, error)

        async def release_together() -> None:
            await asyncio.gather(*map(release, leases))  # started on the private loop, the requests share batches

        for held in leases:
            if self._held.get((held.kind, held.key)) is held:
                del self._held[held.kind, held.key]
        return self._spawn(run_async(release_together(), shield=True))

    def _spawn[T](self, call: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(call)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task


class CallFailed(Exception):
    """A tool call failed. The message gives the model the cause and the remedy."""


class Agents:
    """Runs the tool calls of all agents in this process, and releases their leases when they are idle or gone."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._default_name = settings.agent or process_holder()
        self._agents: dict[str, Agent] = {}
        self._calls: set[asyncio.Task[Result]] = set()
        self._closed = False

    async def call(self, label: str, tool: Callable[..., Awaitable[Result]], *arguments: Any) -> Result:
        """Return `tool(agent, runs, *arguments)` and the leases lost since the last call. Raises CallFailed."""
        if self._closed:
            raise CallFailed("The runstate server is shutting down. Reconnect it, then retry.")
        try:
            name = check_name(label, "agent") if label.strip() else self._default_name
        except ValidationError as error:
            raise CallFailed(str(error)) from None
        agent = self._agents.get(name) or self._agents.setdefault(name, Agent(name, self._settings))
        # The MCP library cancels every await of a cancelled call. A task is cancelled only once, and so can clean up.
        task = asyncio.create_task(_run_tool(agent, tool, arguments))
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        agent.calls += 1
        try:
            await asyncio.wait([task], timeout=CALL_SECONDS)
        finally:
            cancelled = task.cancel() or task.cancelled()
            agent.calls -= 1
            agent.active_at = asyncio.get_running_loop().time()
        try:
            if cancelled:
                raise UnavailableError("the cluster did not complete the call in time, and may have applied it.")
            result = task.result()
        except RunstateError as error:
            message = _explain(agent, error)
            if lost := agent.take_lost():
                listed = json.dumps(lost["lost"], ensure_ascii=False)
                message += f"\nYou no longer hold: {listed} {lost.get('more_lost', '')}".rstrip()
            raise CallFailed(message) from None
        return agent.take_lost() | result

    async def release_idle(self) -> None:
        """Release the leases of agents without recent tool calls or hook activity. Runs until it is cancelled."""
        idle_seconds = self._settings.idle_seconds
        time = asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(min(idle_seconds / 10, 10.0))
            for agent in list(self._agents.values()):
                if agent.calls or hooks.take_activity(agent.session.id):
                    agent.active_at = time()
                elif time() - agent.active_at >= idle_seconds:
                    await agent.release_all(f"released after {idle_seconds:g} seconds without a runstate tool call")

    async def close(self) -> None:
        """Cancel the calls in progress, release all leases and close the connections."""
        self._closed = True

        async def close() -> None:
            for call in self._calls:
                call.cancel()
            await asyncio.gather(*self._calls, return_exceptions=True)
            await asyncio.gather(*(agent.close() for agent in self._agents.values()))
            await asyncio.gather(*(run_async(agent.session.close()) for agent in self._agents.values()))

        try:
            await asyncio.wait_for(close(), EXIT_SECONDS)
        except TimeoutError:
            logger.warning("the cluster did not confirm every release in time; the remaining leases will expire")


async def _run_tool(agent: Agent, tool: Callable[..., Awaitable[Result]], arguments: tuple[Any, ...]) -> Result:
    try:
        return await tool(agent, await agent.join(), *arguments)
    except StoppedError:
        await agent.leave_runs()
        raise


def _explain(agent: Agent, error: RunstateError) -> str:
    if isinstance(error, StoppedError):
        names = [error.details["run"]] if "run" in error.details else agent.settings.run_names(agent.session.config.run)
        return (
            f"The run {' or '.join(map(repr, names))} has ended ({error}). Any locks, tasks, results and messages in "
            "it are gone. Stop the work that depended on them and tell the user. Your next call joins a new run of "
            "that name."
        )
    if isinstance(error, UnavailableError):
        return (
            f"The runstate cluster is unavailable: {error} Retry shortly, and tell the user if it keeps failing. Until "
            "then, other agents may take over your locks and tasks."
        )
    if isinstance(error, AuthError):
        return (
            f"The cluster refused the request: {error}. Ask the user to check the server's API key, which needs the "
            "work, read and resource_config permissions."
        )
    if isinstance(error, LeaseLostError):
        return f"Nothing was recorded: {error}. Another agent may have taken over, so stop this work."
    return str(error)


def check_text(text: str, what: str) -> str:
    """Return a text that is small enough to store. Raises ValidationError."""
    size = pages.json_bytes(text)
    if size > TEXT_BYTES:
        raise ValidationError(
            f"{what}: {size:,} bytes is more than the limit of {TEXT_BYTES:,}. Shorten it, or write it to a file and "
            "pass the file's path."
        )
    return text
