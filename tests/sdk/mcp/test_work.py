"""The tools for tasks, shared results, messages and quotas."""

import asyncio

import pytest

from runstate import testing
from runstate.mcp.settings import Settings
from tests.sdk.mcp.support import in_loop, serving, two_agents


@in_loop
async def test_tasks_start_by_priority_and_record_their_results(settings):
    async with two_agents(settings) as (ann, bob):
        assert (await bob.task_next())["task"] is None
        await ann.task_add(title="docs")
        added = await ann.task_add(title="fix", details="the parser", priority=5)
        again = await ann.task_add(title="fix", details="other")
        assert (added["created"], again["created"], again["task_id"]) == (True, False, added["task_id"])
        task = {"task_id": added["task_id"], "title": "fix", "details": "the parser", "attempt": 1}
        assert (await bob.task_next())["task"] == task
        assert (await bob.task_next())["task"] == task
        assert "running with 'bob'" in await ann.error("task_done", task_id=task["task_id"])
        assert "no task 'fix'" in await bob.error("task_done", task_id="fix")
        assert "write it to a file" in await bob.error("task_done", task_id=task["task_id"], result="x" * 70_000)
        assert (await bob.task_done(task_id=task["task_id"], result="é" * 25_000))["state"] == "succeeded"
        (listed,) = (await ann.tasks(state="succeeded"))["tasks"]
        assert (listed["title"], listed["result"], listed["truncated"]) == ("fix", "é" * 500, True)
        assert "pass its `task_id`" in (await ann.tasks())["hint"]
        assert (await ann.tasks(task_id=task["task_id"]))["tasks"][0]["result"] == "é" * 25_000
        assert "lost" not in await bob.status()


@in_loop
async def test_a_returned_task_is_delayed_while_the_agent_gets_other_work(settings):
    async with two_agents(settings) as (ann, bob):
        task_id = (await ann.task_add(title="api"))["task_id"]
        await ann.task_add(title="docs")
        await ann.task_next()
        await ann.task_fail(task_id=task_id, error="no schema")
        assert (await ann.task_next())["task"]["title"] == "docs"

        idle, about_a_minute = await bob.task_next(), pytest.approx(50, abs=12)
        assert (idle["task"], "not finished" in idle["hint"]) == (None, True)
        assert idle["delayed"] == [{"task_id": task_id, "title": "api", "ready_in_seconds": about_a_minute}]
        (listed,) = (await bob.tasks(state="pending"))["tasks"]
        assert (listed["ready_in_seconds"], listed["error"]) == (about_a_minute, "no schema")

        waiting = asyncio.create_task(bob.task_next(wait_seconds=25))
        assert (await ann.task_retry(task_id=task_id))["state"] == "pending"
        task = (await waiting)["task"]
        assert (task["task_id"], task["attempt"], task["previous_error"]) == (task_id, 2, "no schema")
        assert "nothing was changed" in (await ann.task_retry(task_id=task_id))["hint"]
        assert (await bob.task_fail(task_id=task_id, error="impossible", retry=False))["state"] == "failed"
        assert (await ann.tasks())["tasks"][0]["error"] == "impossible"


@in_loop
async def test_the_delay_doubles_and_a_task_that_has_used_its_attempts_can_be_retried(settings, memory_server):
    async with serving(settings) as agent:
        task_id = (await agent.task_add(title="api", details="Follow the schema."))["task_id"]
        for delay in (60, 120, 240, 480):
            await agent.task_next()
            assert (await agent.task_fail(task_id=task_id, error="no schema"))["ready_in_seconds"] == delay
            await asyncio.to_thread(memory_server.advance, delay - 20)
            assert (await agent.task_next())["delayed"][0]["ready_in_seconds"] <= 22
            await asyncio.to_thread(memory_server.advance, 20)
        await agent.task_next()
        failed = await agent.task_fail(task_id=task_id, error="still no schema")
        for result in (failed, await agent.task_add(title="api")):
            assert (result["state"], "task_retry" in result["hint"]) == ("failed", True)

        retried = await agent.task_retry(task_id=task_id)
        assert await agent.task_retry(task_id=task_id) == retried
        task = (await agent.task_next())["task"]
        assert (task["attempt"], task["details"], task["previous_error"]) == (
            1,
            "Follow the schema.",
            "still no schema",
        )
        await agent.task_done(task_id=retried["task_id"])
        listed = [(one["state"], one.get("retried_as")) for one in (await agent.tasks())["tasks"]]
        assert listed == [("failed", retried["task_id"]), ("succeeded", None)]


@in_loop
async def test_the_details_of_a_task_can_be_read_until_it_succeeds(settings):
    async with two_agents(settings) as (ann, bob):

        async def read():
            (task,) = (await ann.tasks(task_id=task_id))["tasks"]
            return task["state"], task.get("details")

        task_id = (await ann.task_add(title="page 7", details="tide tables"))["task_id"]
        assert await read() == ("pending", "tide tables")
        await bob.task_next()
        assert await read() == ("running", "tide tables")
        await bob.task_fail(task_id=task_id, error="no data", retry=False)
        assert await read() == ("failed", "tide tables")
        task_id = (await bob.task_retry(task_id=task_id))["task_id"]
        await bob.task_next()
        await bob.task_done(task_id=task_id)
        assert await read() == ("succeeded", None)


@in_loop
async def test_lists_end_by_size_and_their_cursors_skip_nothing_when_earlier_items_disappear(settings, monkeypatch):
    monkeypatch.setattr("runstate.mcp.pages.count_fitting.__defaults__", (900,))
    names = [letter * 200 for letter in "abcd"]
    async with serving(settings) as agent:
        await agent.lock(resources=names)
        for name in names:
            await agent.task_add(title=name)
        tools = agent.tasks, agent.locks, agent.status
        first = [await tool() for tool in tools]
        await agent.unlock(resources=names[:1])
        for tool, page in zip(tools, first, strict=True):
            assert "`cursor`" in page["more"]
            last = await tool(cursor=page["next_cursor"])
            assert not {"more", "next_cursor"} & last.keys()
            assert [str([page, last]).count(name) for name in names] == [1] * 4


@in_loop
async def test_one_agent_computes_a_result_and_another_takes_over_after_its_failure(settings):
    async with two_agents(settings) as (ann, bob):
        assert [(await ann.once_begin(key="report"))["state"] for _ in range(2)] == ["yours", "yours"]
        running = await bob.once_begin(key="report", wait_seconds=0.05)
        assert (running["state"], running["holder"]) == ("running", "ann")
        assert "once_begin" in await bob.error("once_finish", key="report", result="mine")
        assert "either `result`" in await ann.error("once_finish", key="report")
        await ann.once_finish(key="report", error="no network")
        taken = await bob.once_begin(key="report")
        assert (taken["state"], taken["previous_error"]) == ("yours", "no network")
        waiting = asyncio.create_task(ann.once_begin(key="report", wait_seconds=25))
        await bob.once_finish(key="report", result='{"passed": 3}')
        assert await waiting == {"state": "done", "result": '{"passed": 3}'}


@in_loop
async def test_a_message_waits_for_its_recipient_and_stays_until_it_is_acknowledged(settings):
    async with serving(settings) as server:
        sent = [await server.named("ann").send(to="bob", text=text) for text in ("one", "two")]
    expected = [{"id": one["id"], "from": "ann", "text": text} for one, text in zip(sent, ("one", "two"), strict=True)]
    async with two_agents(settings) as (ann, bob):
        assert (await ann.inbox())["messages"] == []
        for _ in range(2):  # the first result may never have reached the model
            assert (await bob.inbox())["messages"] == expected
    async with two_agents(settings) as (ann, bob):
        assert (await bob.inbox(ack=[sent[0]["id"]]))["messages"] == expected[1:]
        assert (await bob.inbox(ack=[sent[1]["id"]]))["messages"] == []
    async with two_agents(settings) as (ann, bob):
        assert (await bob.inbox())["messages"] == []


@in_loop
async def test_an_inbox_page_ends_by_size_and_a_larger_message_comes_whole_and_alone(settings):
    texts = ["a line of a diff\n" * 1000] * 2 + ["x" * 59_998, "one", "two"]
    async with serving(settings) as server:
        agent, page = server.named("reviewer"), {"messages": []}
        for text in texts:
            await agent.send(to="reviewer", text=text)
        for expected in (texts[:1], texts[1:2], texts[2:3], texts[3:]):
            page = await agent.inbox(ack=[message["id"] for message in page["messages"]])
            assert [message["text"] for message in page["messages"]] == expected
            assert list(page["messages"][0]) == ["id", "from", "text"]
            assert ("more" in page) == (expected != texts[3:])


@in_loop
async def test_a_call_that_is_cancelled_at_any_time_loses_no_message_and_no_task(settings):
    async with two_agents(settings) as (ann, bob):
        for step in range(8):
            sent = await ann.send(to="bob", text=str(step))
            await ann.task_add(title=str(step))
            calls = asyncio.gather(bob.inbox(wait_seconds=25), bob.task_next(wait_seconds=25), return_exceptions=True)
            await asyncio.wait([calls], timeout=step * 0.003)
            calls.cancel()
            await asyncio.gather(calls, return_exceptions=True)
            assert [message["text"] for message in (await bob.inbox(wait_seconds=25))["messages"]] == [str(step)]
            task = (await bob.task_next(wait_seconds=25))["task"]
            assert (task["title"], task["attempt"]) == (str(step), 1)
            await bob.inbox(ack=[sent["id"]])
            await bob.task_done(task_id=task["task_id"])


@in_loop
async def test_exhausted_quota_is_a_result_and_unknown_quota_is_an_error(settings, memory_server):
    await memory_server.async_client().quotas.ensure("search", units_per_window=3, window_seconds=3600, mode="SLIDING")
    async with two_agents(settings) as (ann, bob):
        assert await ann.take(quota="search", units=2) == {"granted": True, "remaining": 1}
        for wait_seconds in (0, 0.05):
            refused = await bob.take(quota="search", units=2, wait_seconds=wait_seconds)
            assert (refused["granted"], refused["remaining"], refused["limit"]) == (False, 1, 3)
        assert "no quota 'serach'" in await bob.error("take", quota="serach")


def test_an_exit_returns_everything_without_using_an_attempt():
    async def scenario():
        async with serving(Settings()) as first:
            await first.task_add(title="fix")
            await first.task_next()
            await first.once_begin(key="report")
            await first.lock(resources=["db"])
        async with serving(Settings()) as second:
            task = (await second.task_next())["task"]
            assert task["attempt"] == 1
            assert (await second.task_fail(task_id=task["task_id"], error="flaky"))["ready_in_seconds"] == 60
            assert (await second.once_begin(key="report"))["state"] == "yours"
            assert (await second.lock(resources=["db"]))["acquired"]

    with testing.server():
        asyncio.run(scenario())
