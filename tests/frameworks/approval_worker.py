"""A worker for `test_parallel_approvals.py`. Its Node twin is `sdk/typescript/test/programs/approval-worker.js`.

    python -m tests.frameworks.approval_worker FRAMEWORK ROLE

It runs `recipe.py` of the working directory with another `refund` tool, and reports each effect as a line of JSON.
If ROLE is `victim`, the second payment of each job never returns.
"""

import asyncio
import json
import os
import sys
import time
from collections import Counter

import recipe

import runstate

FRAMEWORK, ROLE = sys.argv[1:]
LOOK_UP_SECONDS = {"17": 0, "18": 0.2, "19": 0.4}
payments = Counter()


def report(kind, **fields):
    context = runstate.context()
    line = json.dumps({"kind": kind, "job": context.job_id, "key": context.key, **fields})
    os.write(1, f"{line}\n".encode())  # one write, so that the lines of several threads do not mix


def start_payment(order):
    """Report a payment, and return how many seconds it takes."""
    report("paid", order=order)
    payments[job := runstate.context().job_id] += 1
    return 3600 if ROLE == "victim" and payments[job] == 2 else 0


@runstate.step
def look_up(order: str) -> str:
    time.sleep(LOOK_UP_SECONDS[order])
    return f"approver-{order}@example.com"


@runstate.step
def notify(approver: str, order: str) -> None:
    report("asked", order=order)


@runstate.step
def pay(order: str, amount: int) -> str:
    time.sleep(start_payment(order))
    return f"refunded {amount} for {order}"


@runstate.step
def refund(order: str) -> str:
    """Refund an order, if a person approves."""
    notify(look_up(order), order)
    decision = runstate.receive(f"approval:{order}", timeout="3d")
    return pay(order, decision["amount"]) if decision else "not approved"


@runstate.step
async def alook_up(order: str) -> str:
    await asyncio.sleep(LOOK_UP_SECONDS[order])
    return f"approver-{order}@example.com"


@runstate.step
async def anotify(approver: str, order: str) -> None:
    report("asked", order=order)


@runstate.step
async def apay(order: str, amount: int) -> str:
    await asyncio.sleep(start_payment(order))
    return f"refunded {amount} for {order}"


@runstate.step
async def arefund(order: str) -> str:
    """Refund an order, if a person approves."""
    await anotify(await alook_up(order), order)
    decision = await runstate.areceive(f"approval:{order}", timeout="3d")
    return await apay(order, decision["amount"]) if decision else "not approved"


def invoke(question: str) -> str:
    report("started")
    return recipe.agent.invoke({"messages": [("user", question)]})["messages"][-1].text


async def ask(question: str) -> str:
    report("started")
    return await recipe.run_agent(question)


if FRAMEWORK == "LangGraph":
    # LangChain fills a cache at a model's first call, which can fail the first call of another thread.
    recipe.model.generate([])
    recipe.refund = recipe.tool(refund)
    recipe.agent = recipe.build_agent()
else:
    recipe.agent = recipe.Agent(recipe.model, tools=[recipe.research, arefund])
queues = [runstate.queue(each.__name__, each, durable=True, concurrency=6, backoff=0) for each in (ask, invoke)]
runstate.serve(queues=queues)
