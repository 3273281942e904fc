"""Request encoding, retries and error responses."""

import asyncio
from collections.abc import Callable
from unittest.mock import patch

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate import ConflictError, Runstate, UnavailableError, ValidationError
from runstate import TimeoutError as RunstateTimeoutError
from runstate._core.runtime.loop import private_loop, run_async, run_sync
from runstate._core.transport.encoding import drop_none, encode_json, quote_segment
from runstate._core.transport.http import Response, response_error
from runstate._core.transport.retrying import _RetryLoop
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import options


@pytest.mark.usefixtures("short_backoff")
def test_retries_share_an_idempotency_key_and_calls_do_not(shared_space: Space) -> None:
    with Proxy(shared_space.cluster.nodes[0].url) as proxy, Runstate(**options(shared_space, [proxy.url])) as client:
        proxy.cut_replies(lambda request: request.startswith(b"POST"), times=2)
        client.scopes.create()
        client.scopes.create()
        keys = [
            line.split()[1]
            for request in proxy.requests
            for line in request.decode().splitlines()
            if line.startswith("Idempotency-Key")
        ]
        assert len(keys) == 4
        assert len(set(keys[:3])) == 1
        assert keys[3] != keys[0]
        assert not any(b"Idempotency-Key" in request for request in proxy.requests if request.startswith(b"GET"))


def test_connections_are_reused(shared_space: Space) -> None:
    with Proxy(shared_space.cluster.nodes[0].url) as proxy, Runstate(**options(shared_space, [proxy.url])) as client:
        for _ in range(20):
            client.scopes.create()
        assert proxy.open == 1


@pytest.mark.slow
def test_calls_survive_a_rolling_restart(crashable_cluster: Cluster) -> None:
    """Stop each node in turn, with calls at varying intervals, so that some use a connection as it closes."""
    space = crashable_cluster.space()
    with Runstate(**options(space)) as client:
        run = client.scopes.create()
        generation = 0
        for node in list(crashable_cluster.nodes):
            node.program.send(15)
            while node.alive:
                generation += 1
                assert run.claim("k").run(lambda lease: lease.generation) == generation
            crashable_cluster.restart([node])


@pytest.mark.slow
def test_lost_quorum_is_reported_as_an_unknown_outcome(crashable_cluster: Cluster) -> None:
    space = crashable_cluster.space()
    leader = crashable_cluster.leader()
    with Runstate(**options(space, [leader.url], timeout=3)) as client:
        client.scopes.create()  # the level check would fail without a quorum, before any write
        for node in crashable_cluster.nodes:
            if node is not leader:
                node.program.kill()
        with pytest.raises(UnavailableError) as caught:
            client.scopes.create()
    assert caught.value.outcome_unknown


def test_request_with_backoff_waits_for_a_full_backlog(
    shared_space: Space, advance_loop: Callable[[float], None]
) -> None:
    """Here, a full queue rejects sends until a worker settles a message."""
    node = shared_space.cluster.nodes[0]
    with Runstate(**options(shared_space)) as client, Runstate(**options(shared_space, timeout=20)) as hurried:
        run = client.scopes.create()
        mailbox = shared_space.do(node, "POST", "/mailboxes", {"name": "small", "backlogLimit": 1})["id"]
        space = client._space
        path, body = f"/mailboxes/{mailbox}/messages", {"scopeId": run.id, "payload": 1}
        assert run_sync(space.request("POST", path, body)).status == 201
        with pytest.raises(ConflictError) as caught:
            run_sync(space.request("POST", path, body))
        assert (caught.value.code, caught.value.retryable) == ("BACKLOG_FULL", True)
        with (
            patch.object(private_loop(), "pause", side_effect=advance_loop),
            pytest.raises(RunstateTimeoutError, match="too busy after 20 s"),
        ):
            run_sync(hurried._space.request_with_backoff("POST", path, body))

        def settle() -> None:
            taken = {"scopeId": run.id, "holder": "h", "holderSession": "s"}
            delivery = shared_space.do(node, "POST", f"/mailboxes/{mailbox}/recv", taken)
            shared_space.do(
                node, "POST", f"/messages/{delivery['message']['id']}/complete", {"token": delivery["token"]}
            )

        async def both() -> int:
            waiting = asyncio.ensure_future(run_async(space.request_with_backoff("POST", path, body)))
            await asyncio.sleep(0.3)
            await asyncio.to_thread(settle)
            return (await waiting).status

        assert asyncio.run(both()) == 201


def test_a_closed_client_refuses_calls() -> None:
    client = Runstate(api_key="k", space_id="s", base_url="http://127.0.0.1:1", timeout=0.2)
    client.scope("scp_1")
    with pytest.raises(UnavailableError):
        client.scopes.create()
    client.close()
    with pytest.raises(UnavailableError, match="closed"):
        client.scopes.create()
    client.close()


def test_attempt_timeout_of_a_long_poll_includes_its_wait(shared_space: Space) -> None:
    with Runstate(**options(shared_space)) as client:
        claim = client.scopes.create().claim("k")
        with patch.object(_RetryLoop, "_attempt", autospec=True, side_effect=_RetryLoop._attempt) as attempt:
            lease = claim.acquire(wait=True, timeout_ms=20_000)
        assert attempt.call_args_list[0].args[2].timeout_seconds > 20
        lease.release()


def test_a_surrogate_pair_is_sent_as_its_character() -> None:
    assert encode_json({"reason": "\ud83d\ude00"}) == '{"reason":"😀"}'.encode()
    assert quote_segment("\ud83d\ude00") == quote_segment("😀")


def test_unencodable_values_are_rejected_before_sending() -> None:
    for wrong in ({"a": object()}, {"a": float("nan")}, {"a": "\ud800"}):
        with pytest.raises(ValidationError, match="failed to encode the request as JSON"):
            encode_json(wrong)
    with pytest.raises(ValidationError, match="surrogate"):
        quote_segment("\udc00")
    assert quote_segment("a/ä?%") == "a%2F%C3%A4%3F%25"
    assert drop_none(a=None, b=0, c=False) == {"b": 0, "c": False}


@pytest.mark.parametrize(
    ("headers", "seconds"),
    [
        ({"Retry-After": "1", "Retry-After-Ms": "50"}, 0.05),
        ({"Retry-After": "0.5"}, 0.5),
        ({"Retry-After": "2", "Retry-After-Ms": "nan"}, 2),
        ({"Retry-After": "Wed, 21 Oct 2015 07:28:30 GMT"}, None),
    ],
)
def test_retry_after_ms_is_preferred_to_retry_after(headers: dict[str, str], seconds: float | None) -> None:
    assert response_error(Response(429, headers, b"")).retry_after == seconds


def test_a_frozen_node_does_not_keep_a_client_from_closing(shared_space: Space) -> None:
    with Proxy(shared_space.cluster.nodes[0].url) as proxy:
        client = Runstate(**options(shared_space, [proxy.url], timeout=0.3))
        proxy.freeze()
        with pytest.raises(UnavailableError):
            client.scopes.create()
        client.close()
        proxy.resume()
        eventually(lambda: proxy.open == 0, within_seconds=BEFORE_EXPIRY_SECONDS, what="closed")
