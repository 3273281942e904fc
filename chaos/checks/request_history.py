"""Invariants of the load generators' request history, which must hold under any faults.

The checks use only what clients observed, and are independent of the state machine's implementation. The load's leases
outlast the test, so an owner holds a key until it releases it.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from itertools import pairwise
from typing import Any

from chaos.checks.single_operations import single_operations
from chaos.checks.task_history import check_task_results, nacked_before
from chaos.harness.load.record import Request


def check_history(requests: list[Request], tolerated: Collection[str] = ()) -> None:
    """Run all history checks. Raises AssertionError with the conflicting requests.

    `tolerated` lists the error codes that the test's faults are expected to cause.
    """
    assert requests
    check_expected_responses(requests, tolerated)
    check_claim_owners(requests)
    check_read_your_writes(requests)
    check_once_results(requests)
    check_task_results(requests)
    check_log_order(requests)


def check_expected_responses(requests: Iterable[Request], tolerated: Collection[str]) -> None:
    """Assert that every request succeeded or failed in an expected way.

    An acquire may fail with CLAIM_HELD. Only a request without an idempotency key may get no response or a 503. A
    retried release or nack may find a new owner, and a retried completion a forgotten key, which means that an earlier
    attempt succeeded.
    """
    for one in single_operations(requests):
        expected = one.succeeded or one.code == "CLAIM_HELD" or (one.key is None and one.status in (0, 503))
        expected = expected or one.code in tolerated
        assert expected or _released_before(one) or nacked_before(one) or completed_before(one), one


def _released_before(one: Request) -> bool:
    return one.kind == "claim.release" and one.code == "STALE_CLAIM" and bool(one.faults)


def completed_before(one: Request) -> bool:
    """Return whether a retried completion found its key forgotten, which means that an earlier attempt succeeded."""
    return one.kind == "once.complete" and one.code == "STALE_CLAIM" and bool(one.faults)


def check_claim_owners(requests: Iterable[Request]) -> None:
    """Assert that a key's generations are unique and increasing, and that its owners never overlap."""
    acquired: defaultdict[str, list[Request]] = defaultdict(list)
    released: dict[str, Request] = {}
    for one in requests:
        if one.kind == "claim.acquire" and one.succeeded:
            acquired[one.reply["key"]].append(one)
        elif one.kind == "claim.release" and (one.succeeded or _released_before(one)):
            assert one.body is not None
            released[one.body["token"]] = one
    tokens = [owner.reply["token"] for owners in acquired.values() for owner in owners]
    assert len(set(tokens)) == len(tokens), "a token was issued twice"
    for owners in acquired.values():
        owners.sort(key=lambda one: one.reply["generation"])
        for earlier, later in pairwise(owners):
            assert earlier.reply["generation"] < later.reply["generation"], (earlier, later)
            end = released.get(earlier.reply["token"])
            assert end is not None, ("acquired before the previous owner released it", earlier, later)
            assert later.ended_ns > end.began_ns, ("two owners at once", earlier, end, later)


def check_read_your_writes(requests: Iterable[Request]) -> None:
    """Assert that a read on another node reflects the client's preceding write."""
    last: dict[tuple[str, str], Request] = {}
    for one in requests:
        if not one.succeeded:
            assert one.method != "GET", one
            continue
        if one.kind == "claim.read":
            got = last[one.client, "claim.acquire"].reply
            shown = [(claim["state"], claim["generation"], claim["holder"]) for claim in one.reply["claims"]]
            assert shown == [("HELD", got["generation"], one.client)], (got, one)
        elif one.kind == "scope.read":
            made = last[one.client, "scope.create"].reply
            assert (one.reply["id"], one.reply["name"]) == (made["id"], made["name"]), (made, one)
        last[one.client, one.kind] = one


def check_once_results(requests: Iterable[Request]) -> None:
    """Assert that one client executed each `once` key, and that all clients saw the same result.

    Keys that clients forget have several results. The linearizability check covers them.
    """
    requests = list(single_operations(requests))
    forgotten = {one.body["key"] for one in requests if one.kind == "once.forget" and one.body}
    runners: defaultdict[str, set[str]] = defaultdict(set)
    results: defaultdict[str, list[Any]] = defaultdict(list)
    for one in requests:
        if not one.kind.startswith("once.") or not one.succeeded:
            continue
        key = one.body["key"] if one.body else one.path.partition("key=")[2].partition("&")[0]
        if key in forgotten:
            continue
        if one.reply["state"] == "ACQUIRED":
            runners[key].add(one.client)
        if one.kind == "once.complete":
            assert one.body is not None
            results[key].append(one.body["result"])
        elif one.reply["state"] == "DONE":
            results[key].append(one.reply["result"])
    for key, clients in runners.items():
        assert len(clients) == 1, (key, clients)
    for key, seen in results.items():
        assert all(result == seen[0] for result in seen), (key, seen)


def check_log_order(requests: Iterable[Request]) -> None:
    """Assert that a request's log index is at least that of every request that ended before it began."""
    known = [one for one in requests if one.status and one.index and not one.replayed]
    ended = sorted(known, key=lambda one: one.ended_ns)
    place, newest = 0, None
    for one in sorted(known, key=lambda one: one.began_ns):
        while place < len(ended) and ended[place].ended_ns < one.began_ns:
            if newest is None or (ended[place].index, ended[place].position) > (newest.index, newest.position):
                newest = ended[place]
            place += 1
        if newest is not None:
            # Compare indexes only. Positions order writes, but a read sees its whole entry.
            assert newest.index <= one.index, (newest, one)
