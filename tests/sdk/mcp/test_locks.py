"""The lock tools."""

import asyncio
import json

from chaos.harness.waiting import HANG_SECONDS
from runstate._core.transport.http import HttpClient
from runstate.mcp import locks
from tests.sdk.mcp.support import in_loop, serving, two_agents, until


@in_loop
async def test_contention_returns_the_conflicts_and_locks_nothing(settings):
    async with two_agents(settings) as (ann, bob):
        assert (await ann.lock(paths=["src/x.py"], resources=["db"]))["acquired"]
        refused = await bob.lock(paths=["a.py", "./src/x.py"], resources=["db"])
        assert not refused["acquired"]
        conflicts = refused["conflicts"]
        assert [(one.get("path") or one["resource"], one["holder"]) for one in conflicts] == [
            ("./src/x.py", "ann"),
            ("db", "ann"),
        ]
        assert all(one["expires_at"] > one["since"] for one in conflicts)
        assert [(one["holder"], one["yours"]) for one in (await bob.locks())["locks"]] == [("ann", False)] * 2


@in_loop
async def test_long_lists_of_targets_say_how_many_they_leave_out(settings, monkeypatch):
    monkeypatch.setattr("runstate.mcp.pages.count_fitting", lambda items, limit_bytes: len(items[:1]))
    async with two_agents(settings) as (ann, bob):
        for call, name in (
            (ann.lock, "locks"),
            (bob.lock, "conflicts"),
            (ann.unlock, "released"),
            (bob.unlock, "not_held"),
        ):
            result = await call(resources=["a", "b", "c"])
            assert (len(result[name]), result[f"more_{name}"][:6]) == (1, "2 more")
        assert (await bob.lock(resources=["c"]))["acquired"]


@in_loop
async def test_an_unknown_argument_is_an_error_that_lists_the_valid_ones(settings):
    async with serving(settings) as agent:
        error = await agent.error("lock", resources=["db"], agent_name="ann")
        assert "lock does not take 'agent_name'. It takes: paths, resources, wait_seconds, agent." in error
        assert (await agent.locks())["locks"] == []


@in_loop
async def test_two_servers_with_the_same_agent_name_still_conflict(settings):
    async with serving(settings) as first, serving(settings) as second:
        assert (await first.lock(resources=["db"]))["acquired"]
        assert not (await second.lock(resources=["db"]))["acquired"]


@in_loop
async def test_locks_are_reentrant_and_survive_a_failed_lock_call(settings):
    async with two_agents(settings) as (ann, bob):
        results = await asyncio.gather(*(ann.lock(paths=[path]) for path in ("x", "./x", "x")))
        assert [result["acquired"] for result in results] == [True] * 3
        await bob.lock(paths=["y"])
        assert not (await ann.lock(paths=["x", "y"]))["acquired"]
        assert not (await bob.lock(paths=["x"]))["acquired"]


@in_loop
async def test_unlock_releases_only_own_locks(settings):
    async with two_agents(settings) as (ann, bob):
        await ann.lock(paths=["x", "y"], resources=["db"])
        assert await bob.unlock(paths=["x"]) == {"released": [], "not_held": [{"path": "x"}]}
        assert "`paths` and `resources`" in await ann.error("unlock")
        assert await ann.unlock(paths=["src/../x"]) == {"released": [{"path": "x"}], "not_held": []}
        (settings.root / "y").mkdir()
        assert (await ann.unlock(paths=["y"]))["released"] == [{"path": "y"}]
        assert (await ann.unlock(all=True))["released"] == [{"resource": "db"}]
        assert await bob.locks() == {"locks": []}


@in_loop
async def test_a_waiter_holds_nothing_until_it_gets_everything(settings):
    async with two_agents(settings) as (ann, bob):
        await ann.lock(resources=["b"])
        waiting = asyncio.create_task(bob.lock(resources=["a", "b", "c"], wait_seconds=600))
        status = await until(ann.status, lambda status: status["waiters"])
        assert status["waiters"] == [{"agent": "bob", "resource": "b"}]
        assert status["holders"] == [{"agent": "ann", "holds": [{"kind": "lock", "resource": "b"}]}]
        await ann.unlock(all=True)
        assert (await waiting)["acquired"]
        assert [one["yours"] for one in (await bob.locks())["locks"]] == [True] * 3


@in_loop
async def test_a_wait_is_capped_and_ends_as_contention(settings, monkeypatch):
    monkeypatch.setattr("runstate.mcp.server.WAIT_SECONDS_MAX", 0.2)
    async with two_agents(settings) as (ann, bob):
        await ann.lock(resources=["db"])
        assert (await bob.lock(resources=["db"], wait_seconds=600))["conflicts"][0]["holder"] == "ann"


@in_loop
async def test_agents_that_lock_in_opposite_orders_all_finish_one_at_a_time(settings):
    inside = []

    async def work(agent, names):
        for _ in range(3):
            assert (await agent.lock(resources=names, wait_seconds=25))["acquired"]
            inside.append(agent)
            await agent.locks()
            assert inside == [agent]
            inside.clear()
            await agent.unlock(all=True)

    async with serving(settings) as server:
        await asyncio.gather(*(work(server.named(names), list(names)) for names in ("ab", "ba")))
        await asyncio.gather(*(work(server.named(names), list(names)) for names in ("ab", "bc", "ca")))


@in_loop
async def test_a_cancelled_wait_leaves_no_lock(settings):
    async with two_agents(settings) as (ann, bob):
        await ann.lock(resources=["b"])
        waiting = asyncio.create_task(bob.lock(resources=["a", "b"], wait_seconds=25))
        await until(ann.status, lambda status: status["waiters"])
        waiting.cancel()
        await ann.unlock(all=True)
        await until(ann.locks, lambda found: not found["locks"])


@in_loop
async def test_a_directory_that_does_not_exist_yet_conflicts_with_its_files(settings):
    async with two_agents(settings) as (ann, bob):
        await ann.lock(paths=["new", "docs/a.md"])
        for path in ("new/x.py", "docs"):
            assert (await bob.lock(paths=[path]))["conflicts"][0]["holder"] == "ann"
        assert "List the files" in await bob.error("lock", paths=["src"])
        assert len((await bob.locks())["locks"]) == 2


@in_loop
async def test_200_locks_take_a_few_log_entries(settings, monkeypatch):
    entries, send = set(), HttpClient.send

    async def record(self, method, url, target, *rest, **options):
        response = await send(self, method, url, target, *rest, **options)
        if target.endswith("/batch"):
            entries.update(result["index"] for result in json.loads(response.body)["results"])
        elif method == "POST":
            entries.add(int(response.headers["X-Raft-Index"].partition("/")[0]))
        return response

    async with two_agents(settings) as (ann, bob):
        await asyncio.gather(ann.locks(), bob.locks())
        monkeypatch.setattr(HttpClient, "send", record)
        for call, most in ((ann.lock, 10), (bob.lock, 0), (ann.unlock, 10), (bob.lock, 10)):
            entries.clear()
            result = await call(paths=[f"src/f{number}.py" for number in range(200)])
            assert len(entries) <= most
        assert result["acquired"]


@in_loop
async def test_one_of_two_calls_that_each_got_a_part_gets_everything(settings, monkeypatch):
    monkeypatch.setattr(locks, "RACE_SECONDS", HANG_SECONDS)
    acquire, parts = locks._acquire, {"ann": "ab", "bob": "cd"}
    granted, split = [], asyncio.Event()

    async def interleave(agent, run, key, targets, *rest):
        if targets[key]["resource"] not in parts[agent.name]:
            await split.wait()
        await acquire(agent, run, key, targets, *rest)
        granted.append(key)
        if len(granted) == 4:
            split.set()

    monkeypatch.setattr(locks, "_acquire", interleave)
    monkeypatch.setattr(locks, "list_claims", lambda *_: asyncio.sleep(0, []))  # both have looked before either acts
    async with two_agents(settings) as (ann, bob):
        results = await asyncio.gather(ann.lock(resources=list("abcd")), bob.lock(resources=list("abcd")))
        assert [result["acquired"] for result in results] == [True, False]
        assert [one["holder"] for one in (await bob.locks())["locks"]] == ["ann"] * 4
