"""Messages between agents. Each recipient has a queue, and a message stays in it until the model acknowledges it.

The server cannot tell whether a result reached the model, because a cancellation can cross the response.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from runstate._core.runtime.loop import run_async
from runstate._core.work.deliveries import LeasedMessage, mailbox_id
from runstate.errors import LeaseLostError, NotFoundError
from runstate.mcp import pages
from runstate.mcp.agents import Agent, HeldDelivery, Result, Runs, check_text
from runstate.mcp.settings import check_name

QUEUE_PREFIX = "mcp-inbox:"
ATTEMPTS = 1000  # the most that the cluster accepts; each recipient that is killed uses one
PAGE_MESSAGES = 20


async def send(agent: Agent, runs: Runs, to: str, text: str) -> Result:
    to = check_name(to, "to")
    message = {"from": agent.name, "text": check_text(text, "text")}
    sent = await runs.work.mailbox_by_id(await agent.queue_id(QUEUE_PREFIX + to, max_attempts=ATTEMPTS)).send(message)
    return {"id": sent["messageId"], "from": agent.name, "to": to}


async def inbox(agent: Agent, runs: Runs, ack: Sequence[str], wait_seconds: float) -> Result:
    queue = QUEUE_PREFIX + agent.name
    try:
        queue_id = await run_async(mailbox_id(agent.space, queue))
    except NotFoundError:
        if not wait_seconds:  # queues cannot be deleted, so merely looking must not create one
            return {"agent": agent.name, "messages": []}
        queue_id = await agent.queue_id(queue, max_attempts=ATTEMPTS)
    while True:
        # An acknowledged message may arrive again first, if its lease ended after it was read.
        for message_id in ack:
            if isinstance(held := agent.holding("message").get(message_id), HeldDelivery):
                await _acknowledge(agent, held)
        messages = [held.view for held in agent.holding("message").values()]
        count = pages.count_fitting(messages)
        full = count < len(messages) or count >= PAGE_MESSAGES
        received = None if full else await agent.receive(runs.work, queue_id, 0 if count else wait_seconds)
        if received is None:
            break
        agent.hold(_hold(received))
        if received.message["id"] in ack:
            wait_seconds = 0
    result: Result = {"agent": agent.name}
    if count:
        result["hint"] = "Call inbox with these IDs in `ack`, or the messages are returned again."
    if full:
        result["more"] = "More may be waiting. Acknowledge these to get them."
    return {**result, "messages": messages[:count]}


def _hold(received: LeasedMessage) -> HeldDelivery:
    message_id = received.message["id"]
    payload = received.message["payload"]
    fields = payload if isinstance(payload, dict) else {"text": payload}
    view = {"id": message_id} | {name: value for name, value in fields.items() if name != "id"}
    return HeldDelivery.of("message", message_id, view, received)


async def _acknowledge(agent: Agent, held: HeldDelivery) -> None:
    with suppress(LeaseLostError):  # it is delivered again
        await agent.finish(held, lambda: run_async(held.received.finish("complete")))
