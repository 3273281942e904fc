"""A request with an idempotency key executes once, even when sent to all nodes concurrently or during a failover."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.http import Reply
from tests.integration.support.shared import cluster as cluster

pytestmark = pytest.mark.slow

AT_ONCE = 48


def test_concurrent_requests_with_one_key_execute_once(cluster: Cluster, space: Space) -> None:
    scope = space.do(cluster.nodes[0], "PUT", "/runs/keys", {})["id"]
    leader = cluster.leader()

    def repeat(number: int) -> Reply:
        places = [(number + step) % 3 for step in range(1000)]
        node = (cluster.nodes[place] for place in places)
        body = {"name": "made once", "parentId": scope}
        return space.retry_while_unavailable(
            lambda: space.call(next(node), "POST", "/scopes", body, idempotency_key="the key")
        )

    with ThreadPoolExecutor(AT_ONCE) as pool:
        repeats = [pool.submit(repeat, number) for number in range(AT_ONCE)]
        leader.program.kill()
        replies = [reply.result() for reply in repeats]
    assert {reply.status for reply in replies} == {201}
    assert len({reply.body["id"] for reply in replies}) == 1
    assert len({reply.index for reply in replies}) == 1
    assert sum(not reply.replayed for reply in replies) <= 1
    cluster.restart([leader])
    for node in cluster.nodes:
        listed = space.do(node, "GET", f"/scopes?parentId={scope}")["scopes"]
        assert [one["name"] for one in listed] == ["made once"]


def test_every_node_rejects_key_reuse_with_different_request(cluster: Cluster, space: Space) -> None:
    made = space.call(cluster.nodes[0], "POST", "/scopes", {"name": "a"}, idempotency_key="k")
    assert made.status == 201, made
    for node in cluster.nodes:
        refused = space.call(node, "POST", "/scopes", {"name": "b"}, idempotency_key="k")
        assert refused.code == "IDEMPOTENCY_CONFLICT", refused
