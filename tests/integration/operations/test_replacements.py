"""Each node in turn is moved, corrupted and replaced under load, following the runbook, without data loss."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import pytest

from chaos.checks.final_state import check_final_state
from chaos.harness.cli import operator_flags, run
from chaos.harness.cluster import Cluster, Node
from chaos.harness.load.processes import Load
from tests.integration.storage.test_identity import ends, says

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def flip(file: Path, place: int) -> None:
    """Flip a bit in the byte at this offset, or in the last written byte if the data is shorter."""
    data = bytearray(file.read_bytes())
    data[min(place, len(data.rstrip(b"\0")) - 1)] ^= 1
    file.write_bytes(data)


def move(cluster: Cluster, node: Node) -> None:
    assert node.program.terminate() == 0, node.program.log_tail()
    cluster.move(node)
    for other in cluster.nodes:
        if other is not node:
            other.program.send(signal.SIGHUP)
            says(other, f"SIGHUP: reloaded peer addresses: {node.id}={cluster.addresses(other)[node.id]}")
    cluster.restart([node])


def damage_image(cluster: Cluster, node: Node) -> None:
    assert node.program.terminate() == 0, node.program.log_tail()
    flip(node.data / "image" / "CURRENT", 1)
    node.start()
    assert "move `image/` out of the data directory and restart the node" in ends(node)
    shutil.move(node.data / "image", cluster.directory / "image of before")
    cluster.restart([node])


def damage_journal(cluster: Cluster, node: Node) -> None:
    node.program.kill()
    flip(max((node.data / "journal").glob("log-*")), 40_000)
    node.start()
    assert "start the node with an empty one and run `runstate node admit`" in ends(node)
    shutil.move(node.data, cluster.directory / "data of before")
    cluster.rejoin(node)
    admitted = run(cluster.directory, "node", "admit", node.id, *operator_flags(cluster))
    assert admitted.status == 0, admitted


def test_moving_and_repairing_nodes_under_load_loses_no_write(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster") as cluster:
        for node in cluster.nodes:
            node.supervised = False  # supervised nodes leave SIGHUP to their supervisor
        space = cluster.start().space()
        with Load(space, tmp_path / "load") as load:
            # Both other nodes dial the first one, so they must learn its new address.
            for happens, node in zip((move, damage_image, damage_journal), cluster.nodes, strict=True):
                load.wait_for_more(30)
                happens(cluster, node)
                load.wait_for_more(30)
            requests = load.finish()
        check_final_state(cluster, space, load.scope_id, requests)
