"""The TypeScript SDK through nginx."""

from datetime import UTC, datetime, timedelta

from chaos.harness.cluster import Space
from tests.nginx.conftest import NAMES, SKEW_SECONDS, Front
from tests.typescript.conftest import _built_sdk as _built_sdk
from tests.typescript.peers import Peers
from tests.typescript.peers import peers as peers


def test_names_ids_and_deadlines(front: Front, space: Space, peers: Peers) -> None:
    earliest = datetime.now(UTC) + timedelta(seconds=SKEW_SECONDS, minutes=29)
    seen = peers.node(front.environ(space), "useNames", names=NAMES, deadline="30m").outcome()["result"]
    assert seen["pools"] == NAMES
    assert seen["movedId"] == ["ValidationError", "ValidationError"]
    node = space.cluster.nodes[0]
    assert not space.do(node, "GET", f"/claims?scopeId={seen['runId']}")["claims"]
    run = space.do(node, "GET", f"/scopes/{seen['runId']}")
    assert run["effective"] == "ACTIVE"
    assert datetime.fromisoformat(run["deadline"]) > earliest
