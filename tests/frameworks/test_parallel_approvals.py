"""A model calls three tools at once, and each waits for its own approver, in `ask` or in `receive`."""

import asyncio
import json
import shutil
import sys
from contextlib import ExitStack
from dataclasses import replace
from itertools import permutations

import pytest

import runstate.testing
from chaos.harness import node_sdk
from chaos.harness.builds import tree_environ
from chaos.harness.waiting import HANG_SECONDS, eventually
from chaos.testbed.llm_provider.formats import FORMATS, chat_completions, responses
from tests.frameworks.conftest import BLOCKS
from tests.quiet import MOCK_HOST, assert_quiet, showing_warnings
from tests.typescript.peers import NODE_PROGRAMS, Peer

# LangGraph's `ask` calls `ainvoke`. Both its queues share a worker, because the imports take most of the time.
QUEUES = {"LangGraph": ["ask", "invoke"], "pydantic-ai": ["ask"], "AI SDK": ["ask"]}
AMOUNTS = {"17": 12, "18": 40, "19": 7}
ORDERS = list(AMOUNTS)


def arguments(tool, order):
    known = {"order": order, "amount": AMOUNTS[order]}
    return json.dumps({name: known[name] for name in tool["parameters"]["properties"]})


def calling_in_parallel(render, calls_of):
    """Wrap a format of the provider, so that the model calls its last tool for every order and repeats all results."""

    def wrapped(request, reply):
        if not reply.tool:
            items = request.get("messages") or request["input"]
            results = [each["content"] for each in items if each.get("role") == "tool"]
            results += [each["output"] for each in items if each.get("type") == "function_call_output"]
            return render(request, replace(reply, chunks=[", ".join(results)]))
        tool = request["tools"][-1].get("function", request["tools"][-1])
        calls = [
            replace(reply, id=reply.id + order, tool=tool["name"], chunks=[arguments(tool, order)]) for order in ORDERS
        ]
        body, *others = (render(request, call)[0] for call in calls)
        calls_of(body).extend(call for other in others for call in calls_of(other))
        return body, []

    return wrapped


@pytest.fixture(autouse=True)
def _parallel_model(monkeypatch):
    chat = calling_in_parallel(chat_completions, lambda body: body["choices"][0]["message"]["tool_calls"])
    monkeypatch.setitem(FORMATS, "/v1/chat/completions", chat)
    monkeypatch.setitem(FORMATS, "/v1/responses", calling_in_parallel(responses, lambda body: body["output"]))


@pytest.fixture
def server(provider):
    with runstate.testing.server() as made:
        yield made


@pytest.fixture
def start_worker(framework, server, tmp_path):
    if framework == "AI SDK":
        if problem := node_sdk.node_problem():
            pytest.skip(problem)
        node_sdk.ensure_built()
        command = [shutil.which("node"), str(NODE_PROGRAMS / "approval-worker.js")]
    else:
        (recipe,) = BLOCKS[framework]
        (tmp_path / "recipe.py").write_text(recipe.text)
        command = [sys.executable, "-m", "tests.frameworks.approval_worker", framework]
    environ = showing_warnings(tree_environ() | server.environ())

    def start(role):
        worker = Peer(role, [*command, role], tmp_path / f"{role}.log", environ=environ)
        stack.callback(worker.close)
        return worker

    with ExitStack() as stack:
        yield start


def reported(worker, kind, job, field="order"):
    return [report[field] for report in worker.reports(kind) if report["job"] == job.id]


def wait_until_paused(jobs):
    for job in jobs:
        eventually(lambda job=job: job.status().state == "delayed", within_seconds=60, what="the job waits")


@pytest.mark.parametrize("framework", ["OpenAI Agents SDK", "pydantic-ai", "LangGraph"])
def test_each_tool_of_a_recipe_acts_on_the_answer_to_its_own_question(load, loop, provider, framework):
    solve = load(framework).solve
    answers = {"Refund $12 for order 17?": "no", "Refund $40 for order 18?": True, "Refund $7 for order 19?": False}

    def answer_one_by_one():
        job = solve.send("Refund the orders.")
        while answers:
            wait_until_paused([job])
            questions = job.questions()
            assert sorted(question.data for question in questions) == sorted(answers)
            questions[-1].answer(answers.pop(questions[-1].data))
        return job.result(HANG_SECONDS)

    async def serve():
        stop = asyncio.Event()
        worker = asyncio.ensure_future(runstate.aserve(queues=[solve], signal=stop, check_replay=True))
        try:
            return await asyncio.to_thread(answer_one_by_one)
        finally:
            stop.set()
            await worker

    assert loop.run_until_complete(serve()) == "not approved, refunded 40, not approved"
    assert len(provider.requests) == 2


@pytest.mark.parametrize("framework", QUEUES)
def test_three_approvals_are_independent_in_any_order_and_through_a_kill(server, provider, start_worker, framework):
    jobs = {
        queue.send(f"Refund the orders of customer {customer}."): orders
        for queue in map(server.client().queue, QUEUES[framework])
        for customer, orders in enumerate(permutations(ORDERS))
    }

    def approve(turn):
        for job, orders in jobs.items():
            job.send(f"approval:{orders[turn]}", {"amount": AMOUNTS[orders[turn]]})

    victim = start_worker("victim")
    victim.wait_for("started", len(jobs))
    wait_until_paused(jobs)
    assert_quiet(victim.output(), MOCK_HOST)  # first, because a warning would explain a failure of the next two
    assert [sorted(reported(victim, "asked", job)) for job in jobs] == [ORDERS] * len(jobs)
    assert len(victim.reports("started")) == len(jobs)

    approve(0)
    victim.wait_for("paid", len(jobs))
    wait_until_paused(jobs)

    approve(1)
    victim.wait_for("paid", 2 * len(jobs))
    victim.kill()
    server.advance("2m")  # expires its leases
    successor = start_worker("successor")
    successor.wait_for("paid", len(jobs))
    wait_until_paused(jobs)

    approve(2)
    for job, (first, second, third) in jobs.items():
        assert job.result(60) == "refunded 12 for 17, refunded 40 for 18, refunded 7 for 19"
        assert sorted(reported(victim, "asked", job) + reported(successor, "asked", job)) == ORDERS
        assert reported(victim, "paid", job) + reported(successor, "paid", job) == [first, second, second, third]
        keys = reported(victim, "paid", job, "key") + reported(successor, "paid", job, "key")
        assert (keys[1], len(set(keys))) == (keys[2], 3)  # only the payment that was cut off repeats its key
    assert len(provider.requests) == 2 * len(jobs)
    assert_quiet(victim.output() + successor.output(), MOCK_HOST)
