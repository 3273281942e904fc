"""Reads are linearizable: a read on any node reflects earlier writes through any other node."""

from itertools import permutations

import pytest

from chaos.harness.cluster import Cluster, Space
from tests.integration.support.shared import cluster as cluster

pytestmark = pytest.mark.slow


def test_read_reflects_write_through_another_node(cluster: Cluster, space: Space) -> None:
    scope = space.do(cluster.nodes[0], "PUT", "/runs/reads", {})["id"]
    for number in range(5):
        for writer, reader in permutations(cluster.nodes, 2):
            key = f"{number}-{writer.id}-{reader.id}"
            body = {"key": key, "scopeId": scope, "holder": writer.id, "holderSession": "s"}
            written = space.call(writer, "POST", "/claims", body)
            assert written.status == 201, written
            read = space.call(reader, "GET", f"/claims?scopeId={scope}&key={key}")
            assert [claim["holder"] for claim in read.body["claims"]] == [writer.id], read
            assert read.index[0] >= written.index[0]


def test_every_node_rejects_revoked_key(cluster: Cluster, space: Space) -> None:
    made = (
        cluster.nodes[0]
        .operator_call("POST", f"/spaces/{space.id}/keys", {"name": "short", "permissions": ["read"]})
        .body
    )
    for node in cluster.nodes:
        assert node.call("GET", "/v1/whoami", key=made["key"]).body["keyId"] == made["id"]
    deleted = cluster.nodes[1].operator_call("DELETE", f"/spaces/{space.id}/keys/{made['id']}")
    assert deleted.status < 300, deleted
    for node in cluster.nodes:
        assert node.call("GET", "/v1/whoami", key=made["key"]).code == "UNAUTHENTICATED"
