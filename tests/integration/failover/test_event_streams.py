"""Event streams across leader crashes, restarts from a snapshot and a stalled reader.

No event is lost, duplicated or reordered, and each reader resumes on another node.
"""

from pathlib import Path

import pytest

from chaos.checks.final_state import check_events_match
from chaos.harness.cluster import Cluster, Space
from chaos.harness.committed_log import count_snapshot_installs
from chaos.harness.load.processes import Load
from chaos.harness.waiting import eventually
from tests.integration.failover.test_kill import SHORT_LOG
from tests.integration.support.event_reader import EventReader

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize("cluster", [SHORT_LOG], indirect=True)
def test_no_event_is_lost_duplicated_or_reordered(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    start = space.do(cluster.leader(), "GET", "/watch?waitSeconds=0")["nextCursor"]
    with (
        Load(space, tmp_path / "load") as load,
        EventReader(space, start) as quick,
        EventReader(space, start) as slow,
    ):
        for number in range(2):
            load.wait_for_more(60)
            slow.stand_still()
            victim = cluster.nodes[0] if number else cluster.leader()  # the readers begin on the first node
            victim.program.kill()
            load.wait_for_more(60)
            cluster.wait_for_compaction()
            cluster.restart([victim])
            slow.go_on()
        load.wait_for_more(60)
        load.finish()
        happened = [event["eventId"] for event in check_events_match(cluster, space) if event["eventId"] > start]
        for reader in (quick, slow):
            eventually(
                lambda reader=reader: reader.failure or reader.cursor >= happened[-1],  # type: ignore[misc]
                within_seconds=60,
                what=lambda reader=reader: f"the end, {happened[-1]}; read is up to {reader.cursor}",  # type: ignore[misc]
            )
            assert not reader.failure
            assert reader.ids[: len(happened)] == happened
            assert len(set(reader.read_from)) > 1, "inconclusive: the reader used only one node"
    cluster.stop()
    assert count_snapshot_installs(cluster), "inconclusive: no node needed a snapshot"
