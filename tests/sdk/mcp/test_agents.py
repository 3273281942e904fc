"""Lost leases, idle agents, ended runs and outages."""

import asyncio
from dataclasses import replace

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate import UnavailableError
from runstate._core.session.session import Space
from runstate.mcp.command import find_conflicts
from runstate.mcp.settings import REQUEST_SECONDS
from tests.sdk.mcp.support import in_loop, serving, two_agents, until
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.timers import make_advanceable


@in_loop
async def test_lost_leases_are_reported_once_in_the_next_result(settings, memory_server):
    async with two_agents(settings) as (ann, bob):
        task_id = (await ann.task_add(title="fix"))["task_id"]
        await ann.task_next()
        await ann.once_begin(key="report")
        await ann.lock(paths=["x"])
        await bob.lock(paths=["y"])
        await asyncio.to_thread(memory_server.advance, 601)
        lost = (await ann.locks())["lost"]
        assert all(item.pop("reason") for item in lost)
        assert lost == [
            {"kind": "task", "task_id": task_id, "title": "fix"},
            {"kind": "once", "key": "report"},
            {"kind": "lock", "path": "x"},
        ]
        assert "lost" not in await ann.lock(paths=["y"])
        assert "Nothing was recorded" in await ann.error("task_done", task_id=task_id)
        assert 'You no longer hold: [{"kind": "lock", "path": "y"' in await bob.error("lock", paths=["src"])
        assert not (await bob.lock(paths=["y"]))["acquired"]


@in_loop
async def test_lost_leases_that_do_not_fit_follow_in_later_results(settings, memory_server, monkeypatch):
    monkeypatch.setattr("runstate.mcp.pages.SIDE_LIST_BYTES", 1)
    async with serving(settings) as agent:
        for name in "abc":
            await agent.lock(resources=[name])
        await memory_server.async_client().scope((await agent.status())["run_id"]).cancel()
        assert "2 more are not shown" in await agent.error("locks")
        results = [await agent.locks() for _ in range(2)]
        assert [(one["lost"][0]["resource"], "more_lost" in one) for one in results] == [("b", True), ("c", False)]


@in_loop
async def test_an_idle_agent_loses_everything_while_an_active_one_does_not(settings, monkeypatch):
    advance = make_advanceable(asyncio.get_running_loop(), monkeypatch)
    async with two_agents(replace(settings, idle_seconds=600)) as (ann, bob):
        await ann.task_add(title="fix")
        await ann.task_next()
        await ann.lock(paths=["x"])
        await bob.lock(paths=["y"])
        advance(300)
        assert not (await bob.lock(paths=["x"]))["acquired"]
        advance(301)
        await until(lambda: bob.lock(paths=["x"]), lambda result: result["acquired"])
        assert (await bob.task_next(wait_seconds=25))["task"]["attempt"] == 1
        result = await ann.locks()
        assert [lock["holder"] for lock in result["locks"]] == ["bob", "bob"]
        assert [item["kind"] for item in result["lost"]] == ["task", "lock"]
        assert "without a runstate tool call" in result["lost"][0]["reason"]


@in_loop
async def test_a_check_of_its_own_locked_file_keeps_an_agent_active(settings, monkeypatch):
    advance = make_advanceable(asyncio.get_running_loop(), monkeypatch)
    async with two_agents(replace(settings, idle_seconds=600)) as (ann, bob):
        await ann.lock(paths=["x"])
        await bob.lock(paths=["y"])
        advance(300)
        assert await find_conflicts(replace(settings, agent="ann"), ["x", "y"])
        advance(301)
        await until(lambda: find_conflicts(replace(settings, agent="ann"), ["x", "y"]), lambda found: not found)
        assert [lock["yours"] for lock in (await ann.locks())["locks"]] == [True]


@in_loop
async def test_agents_report_an_ended_run_and_join_the_next(settings, memory_server):
    async with two_agents(settings) as (ann, bob):
        await ann.lock(paths=["x"])
        await memory_server.async_client().scope((await ann.status())["run_id"]).cancel()
        assert (await bob.lock(paths=["x"]))["acquired"]
        error = await ann.error("lock", paths=["x"])
        assert "has ended (it is cancelled)" in error
        assert '"path": "x"' in error
        assert (await ann.lock(paths=["x"]))["conflicts"][0]["holder"] == "bob"


@in_loop
async def test_repositories_share_locks_but_not_messages_and_end_separately(settings, memory_server):
    shop, blog = (replace(settings, agent="ann", repository=name) for name in ("example.com/shop", "deep/" * 60))
    async with serving(shop) as first, serving(blog) as second, serving(settings) as without_flag:
        await first.task_add(title="fix")
        await first.task_next()
        await first.send(to="ann", text="for the shop")
        await first.lock(paths=["x"])
        assert (await second.inbox())["messages"] == []
        assert [(await other.lock(paths=["x"]))["acquired"] for other in (second, without_flag)] == [False, False]
        status = await first.status()
        assert status["run"] == f"{settings.run}:example.com/shop"
        assert [held["kind"] for held in status["holders"][0]["holds"]] == ["lock", "task"]

        await memory_server.async_client().scope(status["run_id"]).cancel()
        assert f"The run {status['run']!r} has ended" in await first.error("tasks")
        assert (await second.lock(paths=["x"]))["acquired"]
        assert (await first.tasks())["tasks"] == []


@in_loop
async def test_the_server_works_once_the_cluster_has_started_and_after_an_outage(
    settings, memory_server, tmp_path, advance_loop
):
    env_file = tmp_path / "env"
    with Proxy(memory_server.url) as proxy:
        async with serving(replace(settings, env_file=env_file, run=None)) as agent:
            assert f"--env-file {env_file} does not exist" in await agent.error("status")
            variables = memory_server.environ() | {"RUNSTATE_ENDPOINTS": proxy.url, "RUNSTATE_RUN": "from-file"}
            env_file.write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
            await agent.lock(paths=["x"])
            proxy.lose(lambda request: not advance_loop(REQUEST_SECONDS))
            assert "cluster is unavailable" in await agent.error("lock", paths=["y"])
            proxy.lose(None)
            status = await agent.status()
            assert (status["run"], len(status["holders"][0]["holds"])) == ("from-file", 1)


@in_loop
async def test_a_result_is_recorded_after_an_outage(settings, monkeypatch):
    request, outage = Space.request, [UnavailableError("no response", status=503)]

    async def failing(space, method, path, *args, **options):
        if path == "/once/complete" and outage:
            raise outage.pop()
        return await request(space, method, path, *args, **options)

    monkeypatch.setattr(Space, "request", failing)
    async with two_agents(settings) as (ann, bob):
        await ann.once_begin(key="survey")
        await ann.once_finish(key="survey", result="three bugs")
        assert (outage, (await bob.once_begin(key="survey"))["result"]) == ([], "three bugs")


@in_loop
async def test_missing_settings_point_to_the_env_file_flag(settings, monkeypatch):
    monkeypatch.delenv("RUNSTATE_API_KEY")
    async with serving(settings) as agent:
        assert "add --env-file" in await agent.error("status")


@in_loop
async def test_parallel_calls_of_one_agent_for_one_key_do_not_wait_for_each_other(settings):
    async with two_agents(settings) as (ann, bob):
        begun = await asyncio.gather(*(ann.once_begin(key="survey") for _ in range(3)))
        assert [result["state"] for result in begun] == ["yours"] * 3

        await bob.lock(paths=["x"])
        waiting = asyncio.gather(*(ann.lock(paths=["x"], wait_seconds=25) for _ in range(2)))
        await until(bob.status, lambda status: status["waiters"])
        await bob.unlock(paths=["x"])
        async with asyncio.timeout(BEFORE_EXPIRY_SECONDS):
            assert [result["acquired"] for result in await waiting] == [True, True]
