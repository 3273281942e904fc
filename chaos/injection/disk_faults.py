"""Disk and clock faults: full, corrupted, lost and rolled-back disks, and clock skew.

A node that cannot use its disk must log the cause and exit. The fault then replaces the disk, as an operator would.
"""

import os
import random
import shutil
from collections.abc import Iterator
from pathlib import Path

from chaos.checks import backups
from chaos.harness.cli import operator_flags, run
from chaos.harness.cluster import SMALL_DISK, Node
from chaos.harness.tmpfs import MIB, clear, fill
from chaos.harness.waiting import eventually
from chaos.injection.registry import FaultContext, fault
from chaos.testbed.proxied_cluster import ProxiedCluster

HOUR_MS = 3_600_000
STOP_TIMEOUT_SECONDS = 20
START_TIMEOUT_SECONDS = 60
FATAL_EXIT_STATUS = 70  # of a node that logged a fatal error
IGNORED_FILES = ("stranger", "lock")  # they hold no node data


@fault
def clock_off(context: FaultContext) -> Iterator[None]:
    """Skew one node's wall clock by an hour."""
    node, skew_ms = context.rng.choice(context.cluster.nodes), context.rng.choice((-HOUR_MS, HOUR_MS))
    for skew in (skew_ms, 0):
        assert node.program.terminate() == 0, node.program.log_tail()
        context.cluster.configure(node, clock_skew_ms=skew)
        context.cluster.restart([node])
        if skew:
            yield


@fault
def disk_full(context: FaultContext) -> Iterator[None]:
    """Fill the leader's disk. The node must exit, and must start again once there is free space."""
    node = context.leader
    fill(node.data, 0)
    eventually(lambda: not node.alive, within_seconds=STOP_TIMEOUT_SECONDS, what=f"{node.id} stops on its full disk")
    yield
    clear(node.data)
    node.start()


@fault
def disk_nearly_full(context: FaultContext) -> Iterator[None]:
    """Nearly fill the leader's disk. It rejects new work, but still accepts renewals and releases."""
    node = context.leader
    fill(node.data, (SMALL_DISK["disk_low_mib"] + SMALL_DISK["disk_ballast_mib"]) // 2 * MIB)
    yield
    clear(node.data)


# ---------------------------------------------------------------------- lost, corrupted and rolled-back disks


def _replace(cluster: ProxiedCluster, node: Node) -> None:
    """Restart a stopped node with an empty disk, and admit it with `runstate node admit`."""
    cluster.wipe(node)
    cluster.configure(node)  # the members in its old `peers` may all have been removed
    cluster.rejoin(node)
    admitted = run(cluster.directory, "node", "admit", node.id, *operator_flags(cluster))
    assert admitted.status == 0, admitted
    cluster.wait_ready()


def _becomes_ready(node: Node) -> bool:
    """Return whether a starting node becomes ready. Otherwise it must exit with a fatal error and no traceback."""
    eventually(
        lambda: not node.alive or node.ready, within_seconds=START_TIMEOUT_SECONDS, what=f"{node.id} is ready or exits"
    )
    if node.alive:
        return True
    assert node.program.status == FATAL_EXIT_STATUS, node.program.log_tail()
    assert "Traceback" not in node.program.output(), node.program.log_tail()
    return False


@fault
def node_replaced(context: FaultContext) -> Iterator[None]:
    """Replace a follower's disk with an empty one."""
    node = context.follower
    node.program.kill()
    yield
    _replace(context.cluster, node)


@fault
def files_damaged(context: FaultContext) -> Iterator[None]:
    """Corrupt a file of a stopped follower. The node either refuses to start or does not need the lost data."""
    node = context.follower
    node.program.kill()
    corrupt_file(node.data, context.rng)
    node.start()
    yield
    if not _becomes_ready(node):
        _replace(context.cluster, node)


def corrupt_file(data: Path, rng: random.Random) -> str:
    """Flip some bytes in a random data file, or truncate it. Return a description of the change."""
    files = [path for path in sorted(data.rglob("*")) if path.is_file() and path.name not in IGNORED_FILES]
    path = rng.choice([one for one in files if one.stat().st_size])
    size = path.stat().st_size
    if rng.random() < 0.3:
        os.truncate(path, cut := rng.randrange(size))
        return f"truncated {path} from {size} to {cut} bytes"
    at = rng.randrange(size)
    with path.open("r+b") as file:
        file.seek(at)
        before = file.read(64)
        file.seek(at)
        file.write(bytes(byte ^ 0xFF for byte in before))
    return f"flipped bytes {at} to {at + len(before)} of {size} in {path}"


@fault
def backup_taken(context: FaultContext) -> Iterator[None]:
    """Take a backup while one node is down. It is verified at the end of the run."""
    node = context.rng.choice(context.cluster.nodes)
    node.program.kill()
    backups.take(context.cluster)
    yield
    node.start()


@fault
def disk_put_back(context: FaultContext) -> Iterator[None]:
    """Roll a follower's data directory back to an older copy, as restoring a VM would. The cluster must detect it."""
    node, cluster = context.follower, context.cluster
    copy = cluster.directory / f"{node.id} of before"
    node.program.kill()
    shutil.copytree(node.data, copy, dirs_exist_ok=True)
    cluster.restart([node])
    yield
    node.program.kill()
    cluster.wipe(node)
    shutil.copytree(copy, node.data, dirs_exist_ok=True)
    shutil.rmtree(copy)
    node.start()
    eventually(
        lambda: not node.alive,
        within_seconds=START_TIMEOUT_SECONDS,
        what=f"{node.id} exits because its disk was rolled back",
    )
    assert "older copy" in node.program.output(), node.program.log_tail()
    _replace(cluster, node)


DISK_SPACE_FAULTS = {"disk full", "disk nearly full"}
