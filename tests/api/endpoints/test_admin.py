"""The operator's endpoints for cluster status and leadership transfer."""

from __future__ import annotations

from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from tests.api.support.server import Api, served


@served
async def test_status_lists_members_with_their_progress(api: Api) -> None:
    body = (await api.operate("GET", "/cluster")).body
    index = api.replica.machine.index
    assert (body["node"], body["leader"], body["leaderUrl"]) == ("n1", "n1", api.url)
    assert (body["clusterId"], body["featureLevel"], body["term"]) == ("cls_memory", FEATURE_LEVEL, 1)
    assert (body["commit"], body["applied"], body["last"]) == (index, index, index)
    assert body["members"] == [
        {
            "id": "n1",
            "url": api.url,
            "state": "leader",
            "match": index,
            "lag": 0,
            "freeBytes": 5 << 30,
            "clockOffsetMs": -12,
            "connected": True,
            "counts": True,
            "certificateExpiresAt": "2026-01-01T00:00:00.000Z",
            "featureLevel": 1,
            "release": "0.1.0",
            "memory": None,
            "membership": "voter",
            "peerAddress": None,
        },
        {
            "id": "n2",
            "url": None,
            "state": "unreachable",
            "match": index - 1,
            "lag": 1,
            "freeBytes": None,
            "clockOffsetMs": None,
            "connected": False,
            "counts": None,
            "certificateExpiresAt": None,
            "featureLevel": None,
            "release": None,
            "memory": None,
            "membership": "voter",
            "peerAddress": None,
        },
    ]


@served
async def test_status_needs_the_operator_key_but_no_leader(api: Api) -> None:
    assert (await api.operate("GET", "/cluster", key=api.key)).code == "FORBIDDEN"
    assert (await api.operate("GET", "/cluster", key=None)).code == "UNAUTHENTICATED"
    assert (await api.operate("GET", "/cluster", key="unknown")).code == "UNAUTHENTICATED"
    api.replica.led = False
    assert (await api.operate("GET", "/cluster"))["leader"] is None


@served
async def test_transfer_requires_a_connected_voter(api: Api) -> None:
    for body in ({}, {"nodeId": "n1"}, {"nodeId": None}, b""):
        reply = await api.operate("POST", "/cluster/transfer", body)
        assert reply.body == {"leader": "n1", "leaderUrl": api.url, "term": 1}
    refused = await api.operate("POST", "/cluster/transfer", {"nodeId": "n2"})
    assert (refused.status, refused.code) == (409, "CONFLICT")
    assert refused.error["message"] == "n2 is not a connected voter"


@served
async def test_invalid_transfer_is_rejected_with_the_cause(api: Api) -> None:
    for body, message in (
        ({"nodeId": "n9"}, "nodeId: 'n9' is not a member; the members are n1"),
        ({"nodeId": 7}, "nodeId: must be"),
        ({"nodeId": "n 2"}, "nodeId: must be"),
        ({"to": "n2"}, "to: unknown field"),
        ([], "body: must be a JSON object"),
        (b"{", "body: "),
    ):
        refused = await api.operate("POST", "/cluster/transfer", body)
        assert refused.code == ("NOT_FOUND" if "is not a member" in message else "VALIDATION_FAILED")
        assert refused.error["message"].startswith(message)
    assert (await api.operate("POST", "/cluster/transfer?x=1", {})).code == "VALIDATION_FAILED"
    assert (await api.operate("POST", "/cluster/transfer", {"to": "n2"}, key=api.key)).code == "FORBIDDEN"
    assert (await api.operate("POST", "/cluster/transfer", {}, key=None)).code == "UNAUTHENTICATED"


@served
async def test_the_feature_level_is_raised_only_once_all_members_know_it(api: Api) -> None:
    current, higher = {"featureLevel": FEATURE_LEVEL}, {"featureLevel": FEATURE_LEVEL + 1}
    assert (await api.operate("POST", "/cluster/feature-level", current)).body == current
    refused = await api.operate("POST", "/cluster/feature-level", higher)
    assert refused.code == "CONFLICT"
    assert refused.error["message"] == "failed to check the release of n2: not connected; start all nodes first"
    for body in ({}, {"featureLevel": 0}, {**higher, "spoken": dict.fromkeys(("n1", "n2"), FEATURE_LEVEL + 1)}):
        assert (await api.operate("POST", "/cluster/feature-level", body)).code == "VALIDATION_FAILED"
    assert (await api.operate("POST", "/cluster/feature-level", higher, key=api.key)).code == "FORBIDDEN"
