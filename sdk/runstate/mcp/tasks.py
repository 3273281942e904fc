"""A prioritized list of tasks. An agent works on one at a time."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from runstate._operations.consuming.deliveries import LeasedMessage, format_error
from runstate._runtime.loop import run_async
from runstate._transport.retrying import drop_none
from runstate.errors import NotFoundError, ValidationError
from runstate.handles.scopes import ScopeHandle
from runstate.mcp import pages
from runstate.mcp.agents import Agent, Held, HeldDelivery, Result, check_text
from runstate.mcp.settings import check_name

QUEUE = "mcp-tasks"
PAGE_TASKS = 50
PREVIEW_CHARACTERS = 500


async def add(agent: Agent, run: ScopeHandle, title: str, details: str, priority: int) -> Result:
    title = check_name(title, "title")
    body = {"scopeId": run.id, "taskKey": title, "input": check_text(details, "details"), "priority": priority}
    body["mailboxId"] = await agent.queue_id(QUEUE)
    task = (await run_async(agent.space.request("POST", "/tasks", body))).body  # `submit` does not report `created`
    result = {"task_id": task["taskId"], "created": task["created"], "state": task["state"].lower()}
    if not task["created"]:
        result["hint"] = "A task with this title already exists, and was not changed. For new work, use another title."
    return result


async def take_next(agent: Agent, run: ScopeHandle, wait_seconds: float) -> Result:
    """Lease a task. An agent that has one gets it again, so a result that never reached the model strands nothing."""
    if not agent.holding("task"):
        received = await agent.receive(run, await agent.queue_id(QUEUE), wait_seconds)
        if received is not None:
            held = _hold(received)
            if not agent.holding("task"):
                agent.hold(held)
                return {"task": _assignment(held)}
            await agent.release([held])  # a parallel call got one first
    for current in agent.holding("task").values():
        return {
            "hint": "You already have this task. Call task_done or task_fail before you take another. Subagents that "
            "work in parallel must each pass their own `agent`.",
            "task": _assignment(current),
        }
    return {"task": None, "hint": "No task is ready. `tasks` shows whether other agents are still working."}


def _hold(received: LeasedMessage) -> HeldDelivery:
    message = received.message
    view = {"task_id": message.get("taskId", message["id"]), "title": message.get("taskKey")}
    return HeldDelivery.of("task", view["task_id"], view, received)


def _assignment(held: Held) -> Result:
    assert isinstance(held, HeldDelivery)
    return {**held.view, "attempt": held.received.message["attempt"], "details": held.received.message["payload"]}


async def done(agent: Agent, run: ScopeHandle, task_id: str, result: str) -> Result:
    return await _finish(agent, run, task_id, "complete", result={"payload": check_text(result, "result")})


async def fail(agent: Agent, run: ScopeHandle, task_id: str, error: str, retry: bool) -> Result:
    return await _finish(agent, run, task_id, "nack", retry=retry, error=format_error(error))


async def _finish(agent: Agent, run: ScopeHandle, task_id: str, how: str, **fields: Any) -> Result:
    held = agent.holding("task").get(task_id)
    if not isinstance(held, HeldDelivery):
        task = await _find(run, task_id)
        state = task["state"].lower() + (f" with {task['holder']!r}" if "holder" in task else "")
        raise ValidationError(
            f"Nothing was recorded: agent {agent.name!r} does not hold task {task_id!r}, which is {state}. Pass the "
            "same `agent` as you did to task_next, or call task_next for new work."
        )
    await agent.finish(held, lambda: run_async(held.received.finish(how, **fields)))
    return {**held.view, "state": str(held.received.task_state).lower()}


async def tasks(agent: Agent, run: ScopeHandle, state: str, task_id: str, cursor: str) -> Result:
    if task_id:
        return {"tasks": [_describe(await _find(run, task_id), None)]}
    query = {"scopeId": run.id, "mailboxId": await agent.queue_id(QUEUE), "limit": PAGE_TASKS}
    query |= drop_none(state=None if state == "all" else state.upper(), cursor=cursor or None)
    found, result = await pages.fetch(
        agent.space, "/tasks", query, lambda page: [_describe(task, PREVIEW_CHARACTERS) for task in page["tasks"]]
    )
    if any("truncated" in task for task in found):
        result["hint"] = "For the whole text of a `truncated` task, pass its `task_id`."
    return {**result, "tasks": found}


async def _find(run: ScopeHandle, task_id: str) -> Mapping[str, Any]:
    try:
        return await run.task(check_name(task_id, "task_id")).status()
    except (NotFoundError, ValidationError):
        raise NotFoundError(f"There is no task {task_id!r:.80}. Use a `task_id` from task_next or tasks.") from None


def _describe(task: Mapping[str, Any], characters: int | None) -> Result:
    view = drop_none(
        task_id=task["id"],
        title=task["taskKey"],
        state=task["state"].lower(),
        priority=task["priority"],
        attempt=task["attempt"],
        holder=task.get("holder"),
        result=task.get("outcome"),
        error=task.get("lastError") or task.get("outcomeReason"),
    )
    for name in ("result", "error"):
        if characters is not None and isinstance(view.get(name), str) and len(view[name]) > characters:
            view |= {name: view[name][:characters], "truncated": True}
    return view
