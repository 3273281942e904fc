"""Requests move to another node. The nodes are scripted, and time is virtual."""

import asyncio
import json
from dataclasses import dataclass
from unittest.mock import AsyncMock

import pytest

from runstate import RateLimitError, UnavailableError
from runstate._core.runtime import clock
from runstate._core.transport.http import HttpClient, NoResponse, Response
from runstate._core.transport.retrying import FEATURE_LEVEL, FIRST_ATTEMPT_SECONDS, Reply, Transport
from runstate.config import Options, resolve
from runstate.limits.acquire import AcquireRequest, _request_grant
from tests.cluster_simulation.harness.virtual_loop import VirtualLoop

pytestmark = pytest.mark.default_timers

LEADER = "http://leader:1"
FOLLOWER = "http://follower:2"
NEVER = 3600
OK = Response(200, {"X-Raft-Leader": LEADER}, {})


def no_leader(**details):
    return Response(503, {}, json.dumps({"error": {"code": "UNAVAILABLE", "details": details}}).encode())


@dataclass
class Attempt:
    url: str
    at: float
    headers: dict
    is_open: bool = True


class Nodes:
    """Each node gives the response in `script` after its delay in seconds."""

    def __init__(self):
        self.loop = VirtualLoop(0.0)
        self.script = {LEADER: (0, OK), FOLLOWER: (0, OK)}
        self.attempts = []
        self.most_open = 0

    async def send(self, method, url, target, headers, data, within_seconds):
        attempt = Attempt(url, self.loop.now, headers)
        self.attempts.append(attempt)
        self.most_open = max(self.most_open, sum(each.is_open for each in self.attempts))
        seconds, response = self.script[url]
        try:
            await asyncio.sleep(min(seconds, within_seconds))
        finally:
            attempt.is_open = False
        if seconds > within_seconds:
            raise NoResponse("timed out")
        return response

    def run(self, script, work, **options):
        """Run `work` with a transport that knows the leader."""

        async def main():
            transport = Transport(resolve(Options(api_key="k", space_id="s", endpoints=[LEADER, FOLLOWER], **options)))
            transport._http.feature_level = FEATURE_LEVEL  # the scripted nodes replace the code that reads it
            await transport.request("GET", "/v1/whoami")
            self.attempts.clear()
            self.script |= script
            result = await work(transport)
            assert not any(attempt.is_open for attempt in self.attempts)
            return result

        return self.loop.run(main())

    @property
    def urls(self):
        return [attempt.url for attempt in self.attempts]


@pytest.fixture
def nodes(monkeypatch):
    scripted = Nodes()
    monkeypatch.setattr(HttpClient, "send", scripted.send)
    return scripted


def renew(transport):
    return transport.renew("/v1/spaces/s/claims/k/renew", {}, within_seconds=18)


def poll(transport):
    return transport.request("GET", "/v1/spaces/s/tasks/t", long_poll_seconds=20)


def test_renewal_goes_to_a_follower_and_other_requests_to_the_leader(nodes):
    async def work(transport):
        assert not (await renew(transport)).in_doubt
        await poll(transport)

    nodes.run({}, work)
    assert nodes.urls == [FOLLOWER, LEADER]


def test_slow_renewal_stays_open_and_can_still_succeed(nodes):
    assert nodes.run({FOLLOWER: (12, OK), LEADER: (NEVER, OK)}, renew).in_doubt
    assert (nodes.urls, nodes.loop.now) == ([FOLLOWER, LEADER], 12)


def test_renewals_avoid_a_frozen_follower_for_a_while(nodes):
    async def work(transport):
        for pause_seconds in (10, 30, 0):
            await renew(transport)
            await asyncio.sleep(pause_seconds)

    nodes.run({FOLLOWER: (NEVER, OK)}, work)
    assert nodes.urls == [FOLLOWER, LEADER, LEADER, FOLLOWER, LEADER]


def test_renewal_fails_at_its_deadline_if_no_node_responds(nodes):
    with pytest.raises(UnavailableError):
        nodes.run({FOLLOWER: (NEVER, OK), LEADER: (NEVER, OK)}, renew)
    assert ([attempt.at for attempt in nodes.attempts], nodes.loop.now) == ([0, 9, 13.5], 18)


def test_many_retries_share_batches(nodes):
    async def work(transport):
        sends = [transport.request("POST", "/v1/spaces/s/tasks", {}) for _ in range(10_000)]
        return await asyncio.gather(*sends, return_exceptions=True)

    nodes.run({LEADER: (NEVER, OK), FOLLOWER: (NEVER, OK)}, work)
    assert nodes.most_open <= 64
    assert {attempt.headers["Idempotency-Attempt"] for attempt in nodes.attempts} >= {"1", "2", "3", "4"}


def test_unreachable_leader_is_tried_rarely_and_used_again_once_it_responds(nodes):
    async def work(transport):
        while nodes.loop.now < 90:
            if nodes.loop.now > 50:
                nodes.script[LEADER] = 0, OK
            await transport.request("POST", "/v1/spaces/s/events", {})
            await asyncio.sleep(0.1)

    nodes.run({LEADER: (NEVER, OK)}, work)
    assert sum(attempt.url == LEADER and 20 < attempt.at < 50 for attempt in nodes.attempts) <= 2
    assert nodes.urls[-1] == LEADER


@pytest.mark.parametrize(
    ("path", "seconds_since_shed", "pauses"),
    [("claims", 5, True), ("claims", 60, False), ("claims/k/release", 5, False)],
)
def test_only_new_work_pauses_after_a_timeout_and_only_in_an_overload(nodes, path, seconds_since_shed, pauses):
    async def work(transport):
        with pytest.raises(RateLimitError):
            await transport.request("GET", "/v1/whoami", busy_until=0)
        await asyncio.sleep(seconds_since_shed)
        nodes.script[LEADER] = NEVER, OK
        await transport.request("POST", f"/v1/spaces/s/{path}", {})

    nodes.run({LEADER: (0, Response(429, {}, {"error": {"code": "SERVICE_RATE_LIMITED"}}))}, work)
    _, timed_out, retry = nodes.attempts
    pause_seconds = retry.at - timed_out.at - FIRST_ATTEMPT_SECONDS
    assert 1 < pause_seconds < 6 if pauses else pause_seconds == 0


def test_moved_poll_asks_for_its_remaining_time(nodes):
    nodes.run({LEADER: (12, no_leader())}, poll, timeout=5)
    first, second = (attempt.headers for attempt in nodes.attempts)
    assert (first["X-Require-Leader"], first.get("X-Max-Wait-Ms")) == ("true", None)
    assert (second["X-Max-Wait-Ms"], second["X-Max-Queue-Ms"]) == ("8000", "1000")


def test_poll_ends_on_time_if_no_node_has_a_leader(nodes):
    ended = no_leader(timeoutResponse={"status": 200, "body": {"state": "PENDING"}})
    reply = nodes.run({LEADER: (2, ended), FOLLOWER: (2, no_leader())}, poll)
    assert (reply.body, reply.in_doubt) == ({"state": "PENDING"}, True)
    assert 20 <= nodes.loop.now < 21.1


def test_poll_with_limited_retries_stays_on_a_node_without_a_leader(nodes):
    nodes.run({}, poll, retries=1)
    assert "X-Require-Leader" not in nodes.attempts[0].headers


def test_lease_counts_from_a_moved_poll_that_may_have_got_the_grant():
    first_sent_at = clock.now() - 30
    space = AsyncMock()
    space.request.side_effect = [
        Reply(202, {}, first_sent_at, in_doubt=True),
        Reply(201, {"token": "t", "leaseExpiresAt": "2027-01-01T00:00:00.000Z"}, clock.now()),
    ]
    request = AcquireRequest("claim 'k'", "/claims", {}, "CLAIM_HELD", lambda _: ("/claims/k", ("k", 1)))
    acquisition = asyncio.run(_request_grant(space, request, {"ttlSeconds": 600}, "key"))
    assert acquisition.lease.sent_at == first_sent_at
