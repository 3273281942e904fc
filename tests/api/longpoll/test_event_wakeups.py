"""A watch sleeps through the events that it cannot match, and skips none that it does."""

import asyncio
import hashlib
import json
from contextlib import AsyncExitStack
from random import Random
from urllib.parse import urlencode

import msgspec
import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate_api.endpoints import event_stream
from runstate_statemachine.core.events import TRIM
from runstate_statemachine.schema.log_entry import encode_operation
from tests.api.dispatch.test_operations import eventually
from tests.api.endpoints.test_event_stream import Reader
from tests.api.support.server import served
from tests.tiers import seeds

TYPES = ["", "", "note", "scope.*", "scope.purged,task.*", "task.cancelled,scope.created"]


def apply(api, *calls):
    """Apply (name, arguments) pairs as one entry, and return the bodies of the responses."""
    actor = hashlib.sha256(api.key.encode()).digest()
    operations = [encode_operation(name, api.space, actor, 0, None, msgspec.json.encode(body)) for name, body in calls]
    return [json.loads(outcome.body or b"{}") for outcome in api.replica.apply(operations)]


class Traffic:
    """Random changes to a tree of runs. It remembers the parents, also of purged runs."""

    def __init__(self, api, random, root, queue):
        self.api, self.random, self.queue = api, random, queue
        self.parents, self.tasks = {root: None}, []

    def entry(self):
        calls = [self._call() for _ in range(self.random.randint(0, 4))]
        for (name, body), reply in zip(calls, apply(self.api, *calls), strict=True):
            if name == "scopes.create" and "id" in reply:
                self.parents[reply["id"]] = body["parentId"]
            elif name == "tasks.submit" and "taskId" in reply:
                self.tasks.append(reply["taskId"])
        self.api.replica.clocks.advance(2)

    def snapshot(self):
        """Apply entries unseen, as the installation of a snapshot does."""
        replica = self.api.replica
        subscribers, replica._subscribers = replica._subscribers, []
        for _ in range(3):
            self.entry()
        replica._subscribers = subscribers
        for jumped in replica._jumped:
            jumped(replica.machine.index)

    def _call(self):
        run, child = self.random.choice(list(self.parents)), self.random.choice(list(self.parents)[1:] or ["scp_0"])
        task = {"scopeId": run, "mailboxId": self.queue, "taskKey": f"{self.random.getrandbits(256):064x}", "input": 1}
        calls = [
            *[("scopes.create", {"parentId": run})] * 4,
            *[("events.emit", {"scopeId": run, "type": "note"})] * 2,
            *[("tasks.submit", task)] * 2,
            ("tasks.cancel", {"taskId": self.random.choice(self.tasks or ["tsk_0"])}),
            ("scopes.complete", {"scopeId": child}),
            ("purges.create", {"olderThanSeconds": 0}),
        ]
        return self.random.choice(calls)

    def filter(self):
        run = self.random.choice(list(self.parents)[: self.random.choice([2, 1000])])
        subjects = [f"scope:{run}", *(f"task:{task}" for task in self.tasks[-2:])]
        narrow = self.random.choice(
            [{}, {"scopeId": run}, {"scopeId": run}, {"aggregate": self.random.choice(subjects)}]
        )
        return narrow | ({"types": types} if (types := self.random.choice(TYPES)) else {})

    def matches(self, event, wanted):
        lineage, subject = [event["scopeId"]], "{type}:{id}".format(**event["aggregate"])
        while lineage[-1] is not None:
            lineage.append(self.parents[lineage[-1]])
        names = {event["type"], event["type"].split(".")[0] + ".*"}
        return (
            wanted.get("scopeId") in lineage
            and wanted.get("aggregate", subject) == subject
            and ("types" not in wanted or not names.isdisjoint(wanted["types"].split(",")))
        )


class Follower:
    """Collects the IDs of a watch's events, until it fails or is cancelled."""

    def __init__(self, api, wanted, cursor, how):
        self.wanted, self.start, self.seen, self.error = wanted, cursor, [], ""
        self.task = asyncio.create_task(how(self, api, {**wanted, "cursor": cursor, "limit": 3}))

    async def poll(self, api, query):
        while not (reply := await api.call("GET", f"/watch?waitSeconds=30&{urlencode(query)}")).code:
            self.seen += [event["eventId"] for event in reply["events"]]
            query["cursor"] = reply["nextCursor"]
        self.error = reply.code

    async def stream(self, api, query):
        async with Reader(api, f"?{urlencode(query)}") as reader:
            event = await reader.event() if reader.response.status == 200 else await reader.response.json()
            while "error" not in event:
                self.seen.append(event["eventId"])
                event = await reader.event()
            self.error = event["error"]["code"]


async def all_asleep(api, followers):
    await eventually(lambda: len(api.server._registry) == sum(not one.task.done() for one in followers))


@seeds(range(20), fast=2)
@served
async def test_filtered_watches_get_the_same_events_as_an_unfiltered_one(api, monkeypatch, seed):
    random = Random(seed)
    monkeypatch.setattr(event_stream, "HEARTBEAT_SECONDS", random.choice([0.03, 60]))
    queue = (await api.call("PUT", "/mailboxes/by-name/jobs", {}))["id"]
    traffic = Traffic(api, random, await api.run(), queue)
    start = (await api.call("GET", "/watch?waitSeconds=0"))["nextCursor"]
    followers = []
    async with AsyncExitStack() as stack:
        for step in range(120):
            if step % 6 == 0:
                cursor = (await api.call("GET", "/watch?waitSeconds=0"))["nextCursor"]
                followers.append(
                    Follower(api, traffic.filter(), cursor, random.choice([Follower.poll, Follower.stream]))
                )
                stack.callback(followers[-1].task.cancel)
            traffic.snapshot() if random.random() < 0.05 else traffic.entry()
            for _ in range(random.choice([0, 1, 2, 10])):
                await asyncio.sleep(0)
        api.replica.apply([])
        everything = (await api.call("GET", f"/watch?waitSeconds=0&limit=1000&cursor={start}"))["events"]
        assert {"note", "scope.purged", "task.cancelled"} <= {event["type"] for event in everything}
        for one in followers:
            later = [event for event in everything if event["eventId"] > one.start]
            expected = [event["eventId"] for event in later if traffic.matches(event, one.wanted)]
            await eventually(lambda one=one, expected=expected: one.error or len(one.seen) >= len(expected))
            if one.error:  # its run was purged
                assert (one.error, (await api.call("GET", f"/scopes/{one.wanted['scopeId']}")).status) == (
                    "NOT_FOUND",
                    404,
                )
            assert one.seen == (expected[: len(one.seen)] if one.error else expected), one.wanted


@pytest.mark.parametrize("how", [Follower.poll, Follower.stream])
@served
async def test_idle_watches_run_no_query_and_outlast_the_turnover_of_events(api, monkeypatch, how):
    await api.operate("PATCH", f"/spaces/{api.space}", {"settings": {"eventCount": 1}})
    quiet, busy = await api.run("quiet"), await api.run("busy")
    cursor = (await api.call("GET", "/watch?waitSeconds=0"))["nextCursor"]
    filters = [{"scopeId": quiet}, {"aggregate": f"scope:{quiet}"}, {"types": "scope.cancelled,claim.*"}]
    followers = [Follower(api, wanted, cursor, how) for wanted in filters]
    await all_asleep(api, followers)
    queries, query = [], api.replica.machine.query
    monkeypatch.setattr(api.replica.machine, "query", lambda *given: queries.append(given) or query(*given))
    for _ in range(3):
        apply(api, *[("scopes.create", {"parentId": busy})] * TRIM)
        await asyncio.sleep(0)
    assert queries == []
    assert (await api.call("GET", f"/events?cursor={cursor}")).code == "CURSOR_EXPIRED"
    await api.call("POST", f"/scopes/{quiet}/cancel")
    await eventually(lambda: all(one.seen or one.error for one in followers))
    assert [(len(one.seen), one.error) for one in followers] == [(1, "")] * 3
    for one in followers:
        one.task.cancel()


@pytest.mark.parametrize("how", [Follower.poll, Follower.stream])
@served
async def test_sleeping_watch_of_a_revoked_key_gets_no_further_event(api, how):
    run, (key,) = await api.run(), (await api.operate("GET", f"/spaces/{api.space}/keys"))["keys"]
    other = await api.make_key()
    follower = Follower(api, {"scopeId": run}, (await api.call("GET", "/watch?waitSeconds=0"))["nextCursor"], how)
    await all_asleep(api, [follower])
    await api.operate("DELETE", f"/spaces/{api.space}/keys/{key['id']}")
    assert not (await api.call("POST", "/events", {"scopeId": run, "type": "note"}, key=other)).code
    await follower.task
    assert (follower.seen, follower.error) == ([], "UNAUTHENTICATED")


@served
async def test_stream_gets_an_event_that_occurs_while_it_writes_to_a_slow_client(api, monkeypatch):
    run, write = await api.run(), event_stream.StreamedResponse.write
    notes = iter(["second"])

    async def slow_write(response, data):
        await write(response, data)
        if b"first" in data and (type_ := next(notes, None)):
            apply(api, ("events.emit", {"scopeId": run, "type": type_}))

    monkeypatch.setattr(event_stream.StreamedResponse, "write", slow_write)
    async with Reader(api, f"?scopeId={run}") as reader, asyncio.timeout(HANG_SECONDS):
        await api.call("POST", "/events", {"scopeId": run, "type": "first"})
        assert [(await reader.event())["type"] for _ in range(2)] == ["first", "second"]
