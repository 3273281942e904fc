"""A prioritized list of tasks. An agent works on one at a time."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any

from runstate._core.runtime.loop import run_async
from runstate._core.transport.encoding import drop_none
from runstate._core.work.deliveries import LeasedMessage, format_error
from runstate.errors import NotFoundError, ValidationError
from runstate.handles.scopes import ScopeHandle
from runstate.mcp import pages
from runstate.mcp.agents import Agent, Held, HeldDelivery, Result, Runs, check_text
from runstate.mcp.settings import check_name

QUEUE = "mcp-tasks"
PAGE_TASKS = 50
PREVIEW_CHARACTERS = 500
# A returned task often waits for another agent's work, which takes minutes. The delay doubles with each attempt.
FIRST_DELAY_SECONDS = 60
DELAY_SECONDS_MAX = 3600

Task = Mapping[str, Any]


async def add(agent: Agent, runs: Runs, title: str, details: str, priority: int) -> Result:
    title = check_name(title, "title")
    body = {"scopeId": runs.work.id, "taskKey": title, "input": check_text(details, "details"), "priority": priority}
    body["mailboxId"] = await agent.queue_id(QUEUE)
    task = (await run_async(agent.space.request("POST", "/tasks", body))).body  # `submit` does not report `created`
    result = {"task_id": task["taskId"], "created": task["created"], "state": task["state"].lower()}
    if not task["created"]:
        result["hint"] = "A task with this title already exists, and was not changed. For new work, use another title."
        if task["state"] == "FAILED":
            result["hint"] += " To try this one again, call task_retry."
    return result


async def take_next(agent: Agent, runs: Runs, wait_seconds: float) -> Result:
    """Lease a task. An agent that has one gets it again, so a result that never reached the model strands nothing."""
    if not agent.holding("task"):
        received = await agent.receive(runs.work, await agent.queue_id(QUEUE), wait_seconds)
        if received is not None:
            held = _hold(received)
            if not agent.holding("task"):
                agent.hold(held)
                return {"task": await _assignment(runs.work, held)}
            await agent.release([held])  # a parallel call got one first
    for current in agent.holding("task").values():
        return {
            "hint": "You already have this task. Call task_done or task_fail before you take another. Subagents that "
            "work in parallel must each pass their own `agent`.",
            "task": await _assignment(runs.work, current),
        }
    return {"task": None, **await _explain_no_task(agent, runs.work)}


async def _explain_no_task(agent: Agent, run: ScopeHandle) -> Result:
    """List the delayed tasks. An agent would otherwise conclude that the work is finished."""
    pending, _ = await _list(agent, run, "pending", "")
    fields = ("task_id", "title", "ready_in_seconds")
    delayed = [{name: task[name] for name in fields} for task in pending if "ready_in_seconds" in task]
    if not delayed:
        return {"hint": "No task is ready. `tasks` shows whether other agents are still working."}
    return {
        "hint": "No task is ready, but the work is not finished: the `delayed` tasks were returned after an error. "
        "Call again with wait_seconds, or call task_retry if the cause is fixed. `tasks` shows the errors.",
        "delayed": sorted(delayed, key=lambda task: task["ready_in_seconds"]),
    }


def _hold(received: LeasedMessage) -> HeldDelivery:
    message = received.message
    view = {"task_id": message.get("taskId", message["id"]), "title": message.get("taskKey")}
    return HeldDelivery.of("task", view["task_id"], view, received)


async def _assignment(run: ScopeHandle, held: Held) -> Result:
    assert isinstance(held, HeldDelivery)
    message = held.received.message
    error = await _previous_error(run, held.key) if "taskId" in message else None
    return {
        **held.view,
        "attempt": message["attempt"],
        **drop_none(previous_error=error),
        "details": message["payload"],
    }


async def _previous_error(run: ScopeHandle, task_id: str) -> str | None:
    task: Task = await run.task(task_id).status()
    if "lastError" not in task and "retryOf" in task:
        with suppress(NotFoundError):  # the failed task is past its retention period
            task = await run.task(task["retryOf"]).status()
    return task.get("lastError")


async def done(agent: Agent, runs: Runs, task_id: str, result: str) -> Result:
    payload = check_text(result, "result")
    return await _finish(agent, await _require_held(agent, runs.work, task_id), "complete", result={"payload": payload})


async def fail(agent: Agent, runs: Runs, task_id: str, error: str, retry: bool) -> Result:
    held = await _require_held(agent, runs.work, task_id)
    delay = min(FIRST_DELAY_SECONDS * 2 ** (held.received.message["attempt"] - 1), DELAY_SECONDS_MAX)
    result = await _finish(agent, held, "nack", retry=retry, error=format_error(error), delaySeconds=delay)
    if result["state"] == "pending":
        result["ready_in_seconds"] = delay
        result["hint"] = "No agent gets it before then, unless one calls task_retry. Call task_next for other work."
    elif result["state"] == "failed":
        result["hint"] = "No agent gets it again, unless one calls task_retry."
    return result


async def _require_held(agent: Agent, run: ScopeHandle, task_id: str) -> HeldDelivery:
    held = agent.holding("task").get(task_id)
    if not isinstance(held, HeldDelivery):
        task = await _find(run, task_id)
        state = task["state"].lower() + (f" with {task['holder']!r}" if "holder" in task else "")
        raise ValidationError(
            f"Nothing was recorded: agent {agent.name!r} does not hold task {task_id!r}, which is {state}. Pass the "
            "same `agent` as you did to task_next, or call task_next for new work."
        )
    return held


async def _finish(agent: Agent, held: HeldDelivery, how: str, **fields: Any) -> Result:
    await agent.finish(held, lambda: run_async(held.received.finish(how, **fields)))
    return {**held.view, "state": str(held.received.task_state).lower()}


async def retry(agent: Agent, runs: Runs, task_id: str) -> Result:
    """Make a failed or delayed task ready. The cluster replaces a failed task with a new one."""
    task = await _find(runs.work, task_id)
    while "retriedAs" in task:
        task = await _find(runs.work, task["retriedAs"])
    if task["state"] == "FAILED":
        successor = (await run_async(agent.space.request("POST", f"/tasks/{task['id']}/retry"))).body
        task = await _find(runs.work, successor["taskId"])
    elif "delayedUntil" in task:
        task = await runs.work.task(task["id"]).wake()
    result = {"task_id": task["id"], "title": task["taskKey"], "state": task["state"].lower()}
    if task["state"] != "PENDING":
        result["hint"] = "It is neither failed nor delayed, so nothing was changed."
    return result


async def tasks(agent: Agent, runs: Runs, state: str, task_id: str, cursor: str) -> Result:
    if task_id:
        task = await _find(runs.work, task_id)
        details = drop_none(details=await _fetch_details(agent, task))
        return {"tasks": [_describe(task, await _now(agent), None) | details]}
    found, result = await _list(agent, runs.work, state, cursor)
    if any("truncated" in task for task in found):
        result["hint"] = "For the whole text of a `truncated` task, pass its `task_id`."
    return {**result, "tasks": found}


async def _list(agent: Agent, run: ScopeHandle, state: str, cursor: str) -> tuple[list[Result], Result]:
    query = {"scopeId": run.id, "mailboxId": await agent.queue_id(QUEUE), "limit": PAGE_TASKS}
    query |= drop_none(state=None if state == "all" else state.upper(), cursor=cursor or None)
    now = await _now(agent)
    return await pages.fetch(
        agent.space, "/tasks", query, lambda page: [_describe(task, now, PREVIEW_CHARACTERS) for task in page["tasks"]]
    )


async def _find(run: ScopeHandle, task_id: str) -> Task:
    try:
        return await run.task(check_name(task_id, "task_id")).status()
    except (NotFoundError, ValidationError):
        raise NotFoundError(f"There is no task {task_id!r:.80}. Use a `task_id` from task_next or tasks.") from None


async def _fetch_details(agent: Agent, task: Task) -> Any:
    """Return a task's details, or None if the cluster has discarded them, as it does when the task succeeds."""
    if task["state"] not in ("PENDING", "RUNNING"):
        return task.get("input")
    return (await run_async(agent.space.request("GET", f"/messages/{task['messageId']}"))).body.get("payload")


async def _now(agent: Agent) -> datetime:
    return datetime.fromisoformat(await run_async(agent.space.timestamp_after(0)))


def _describe(task: Task, now: datetime, characters: int | None) -> Result:
    view = drop_none(
        task_id=task["id"],
        title=task["taskKey"],
        state=task["state"].lower(),
        priority=task["priority"],
        attempt=task["attempt"],
        holder=task.get("holder"),
        retried_as=task.get("retriedAs"),
        result=task.get("outcome"),
        error=task.get("lastError") or task.get("outcomeReason"),
    )
    if "delayedUntil" in task:  # as a duration, because a model does not know the time
        view["ready_in_seconds"] = max(
            math.ceil((datetime.fromisoformat(task["delayedUntil"]) - now).total_seconds()), 1
        )
    for name in ("result", "error"):
        if characters is not None and isinstance(view.get(name), str) and len(view[name]) > characters:
            view |= {name: view[name][:characters], "truncated": True}
    return view
