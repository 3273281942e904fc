"""Cluster health is served to a space's key even without a leader, but never to an unknown key."""

from __future__ import annotations

import asyncio

from tests.api.support.server import Api, served


@served
async def test_health_lists_the_members(api: Api) -> None:
    body = (await api.call("GET", "/ops/cluster")).body
    assert body == {
        "node": "n1",
        "leader": "n1",
        "leaderUrl": api.url,
        "term": 1,
        "health": "DEGRADED",
        "mayLose": 0,
        "refusesNewWork": False,
        "shortage": None,
        "members": [
            {
                "id": "n1",
                "url": api.url,
                "state": "leader",
                "lag": 0,
                "counts": True,
                "memory": None,
                "membership": "voter",
            },
            {
                "id": "n2",
                "url": None,
                "state": "unreachable",
                "lag": 1,
                "counts": None,
                "memory": None,
                "membership": "voter",
            },
        ],
    }
    api.replica.exhausted = "the disk is full"
    assert (await api.call("GET", "/ops/cluster"))["refusesNewWork"]


@served
async def test_health_and_alerts_name_the_exhausted_resource(api: Api) -> None:
    for reason, kind in (("not enough free disk space: n1", "DISK"), ("not enough memory: n1", "MEMORY")):
        api.replica.exhausted = reason
        assert (await api.call("GET", "/ops/cluster"))["shortage"] == kind
        alerts = (await api.call("GET", "/ops/attention"))["attention"]
        assert [alert["kind"] for alert in alerts if alert["severity"] == "bad"] == [kind]


@served
async def test_health_is_served_without_a_leader(api: Api) -> None:
    api.replica.led = False
    body = (await api.call("GET", "/ops/cluster")).body
    assert (body["health"], body["leader"], body["mayLose"], body["refusesNewWork"]) == ("NO_LEADER", None, 0, None)
    assert body["members"][0]["state"] == "candidate"


@served
async def test_a_key_that_this_node_does_not_know_waits_for_a_leader(api: Api) -> None:
    api.replica.led = False
    asked = asyncio.create_task(api.call("GET", "/ops/cluster", key="unheard"))
    assert (await api.call("GET", "/ops/cluster")).status == 200
    assert not asked.done()
    api.replica.led = True
    assert (await asked).code == "UNAUTHENTICATED"


@served
async def test_health_requires_the_read_permission(api: Api) -> None:
    made = await api.operate("POST", f"/spaces/{api.space}/keys", {"permissions": ["work"]})
    assert (await api.call("GET", "/ops/cluster", key=made["key"])).code == "FORBIDDEN"
    assert (await api.call("GET", "/ops/cluster", key=None)).code == "UNAUTHENTICATED"
