"""Checks that must pass after any series of faults, once the load has stopped and all nodes have recovered.

- The request history is consistent.
- A retry on any node returns the original response, and stale tokens are rejected.
- Each acknowledged run exists exactly once, and no event is missing.
- All nodes have the same state and log, and a replay of the log reproduces every write response.
"""

from collections.abc import Collection
from itertools import pairwise
from typing import Any

from chaos.checks.request_history import check_history
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.committed_log import Replay, committed_log, once_state
from chaos.harness.load.record import Request

SAMPLES = 12


def check_final_state(
    cluster: Cluster, space: Space, scope_id: str, requests: list[Request], tolerated: Collection[str] = ()
) -> None:
    """Run all checks. This stops the cluster, to read its log from disk. For `tolerated`, see `check_history`."""
    check_history(requests, tolerated)
    check_retries(cluster, space, requests)
    check_stale_tokens(cluster, space, requests)
    check_runs_exist_once(cluster, space, scope_id, requests)
    events = check_events_match(cluster, space)
    check_watchers(requests, events)
    digests = cluster.digests()
    assert len(set(digests.values())) == 1, digests
    cluster.stop()
    replay = Replay(committed_log(cluster))
    replay.check_responses(requests)
    replay.check_no_duplicates(requests)
    replay.check_claim_events(space.id, events)


def check_retries(cluster: Cluster, space: Space, requests: list[Request]) -> None:
    """Retry a sample of requests on every node, and assert that each returns its original response and log index."""
    optional = sorted({"call.begin", "task.admit-many"} & {one.kind for one in requests})
    for kind in ("claim.acquire", "once.acquire", "scope.create", "task.admit", *optional):
        kept = [one for one in requests if one.kind == kind and one.key and one.status in (200, 201)]
        for one in sample_evenly([one for one in kept if once_state(one.reply) == "ACQUIRED"]):
            for node in cluster.nodes:
                again = space.call(node, one.method, one.path, one.body, idempotency_key=one.key)
                assert (again.status, again.body, again.replayed) == (one.status, one.reply, True), (one, again)
                assert again.index == (one.index, one.position), (one, again)


def check_stale_tokens(cluster: Cluster, space: Space, requests: list[Request]) -> None:
    """Assert that every node rejects a sample of the load's claim tokens, all of which are stale by now."""
    owners = [one for one in requests if one.kind == "claim.acquire" and one.succeeded]
    for one in sample_evenly(owners):
        token, path = {"token": one.reply["token"]}, f"/claims/{one.reply['key']}"
        for node in cluster.nodes:
            refused = space.call(node, "POST", f"{path}/renew", token)
            assert refused.code == "STALE_CLAIM", (one, refused)
            assert space.do(node, "POST", f"{path}/verify", token) == {"valid": False}


def check_runs_exist_once(cluster: Cluster, space: Space, scope_id: str, requests: list[Request]) -> None:
    """Assert that each acknowledged run exists once, and each run with an unknown outcome at most once."""
    created = [one for one in requests if one.kind == "scope.create"]
    made = {one.reply["id"]: one.reply["name"] for one in created if one.succeeded}
    unknown = {one.body["name"] for one in created if not one.status and one.body}
    for node in cluster.nodes:
        listed = {one["id"]: one["name"] for one in _all(space, node, f"/scopes?parentId={scope_id}", "scopes")}
        assert made.items() <= listed.items()
        assert len(set(listed.values())) == len(listed), "a run was created twice"
        assert {listed[extra] for extra in listed.keys() - made.keys()} <= unknown


def check_events_match(cluster: Cluster, space: Space) -> list[dict[str, Any]]:
    """Assert that all nodes return the same events in the same order, and return those events."""
    first, *others = (_all(space, node, "/events?", "events") for node in cluster.nodes)
    assert first
    assert all(other == first for other in others)
    assert all(earlier["eventId"] < later["eventId"] for earlier, later in pairwise(first))
    return first


def check_watchers(requests: list[Request], events: list[dict[str, Any]]) -> None:
    """Assert that each watcher received every event once and in order, although it switched nodes between pages."""
    pages: dict[str, list[Request]] = {}
    for one in requests:
        if one.kind == "watch" and one.succeeded:
            pages.setdefault(one.client, []).append(one)
    assert pages
    for client, seen in pages.items():
        ids = [event["eventId"] for page in seen[1:] for event in page.reply["events"]]
        start, end = seen[0].reply["nextCursor"], seen[-1].reply["nextCursor"]
        expected = [event["eventId"] for event in events if start < event["eventId"] <= end]
        assert ids == expected, (client, _difference(ids, expected))
        assert expected, f"{client} received no events, so the check is vacuous"


def _difference(ids: list[str], expected: list[str]) -> dict[str, list[str]]:
    return {"unexpected": sorted(set(ids) - set(expected)), "missed": sorted(set(expected) - set(ids))}


def _all(space: Space, node: Node, path: str, plural: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = []
    cursor = ""
    while True:
        page = space.do(node, "GET", f"{path}&limit=1000{cursor}")
        found += page[plural]
        if not page[plural] or not page["nextCursor"]:
            return found
        cursor = f"&cursor={page['nextCursor']}"


def sample_evenly(requests: list[Request]) -> list[Request]:
    """Return an evenly spaced sample of the requests."""
    assert requests
    return requests[:: max(1, len(requests) // SAMPLES)]
