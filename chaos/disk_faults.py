"""What is done to the disks and clocks of nodes: full, damaged, lost, or not the latest. Whoever cannot go on with its
disk must say so and stop; then an operator gives it an empty one.
"""

import os
import random
import shutil
from collections.abc import Iterator
from pathlib import Path

from chaos import backups
from chaos.field import Field, fault
from chaos.harness.cli import reach, run
from chaos.harness.cluster import SMALL_DISK, Node
from chaos.harness.tmpfs import MIB, clear, fill
from chaos.harness.waiting import eventually
from chaos.nodes import BreakableCluster

HOUR_MS = 3_600_000
STOPS_SECONDS = 20
STARTS_SECONDS = 60
REFUSED = 70  # the exit status of a node that says what is wrong
OWN_FILES = ("stranger", "lock")  # what no node would miss


@fault
def clock_off(field: Field) -> Iterator[None]:
    """An hour, on one node."""
    node, skew_ms = field.dice.choice(field.cluster.nodes), field.dice.choice((-HOUR_MS, HOUR_MS))
    for skew in (skew_ms, 0):
        assert node.program.terminate() == 0, node.program.last_words()
        field.cluster.configure(node, clock_skew_ms=skew)
        field.cluster.restart([node])
        if skew:
            yield


@fault
def disk_full(field: Field) -> Iterator[None]:
    """The leader's: it ends by itself, and starts again once there is room."""
    node = field.leader
    fill(node.data, 0)
    eventually(lambda: not node.alive, within_seconds=STOPS_SECONDS, what=f"{node.id} stops on its full disk")
    yield
    clear(node.data)
    node.start()


@fault
def disk_nearly_full(field: Field) -> Iterator[None]:
    """New work is refused; what is held is renewed and handed back."""
    node = field.leader
    fill(node.data, (SMALL_DISK["disk_low_mib"] + SMALL_DISK["disk_ballast_mib"]) // 2 * MIB)
    yield
    clear(node.data)


# ---------------------------------------------------------------------- disks that are not what they were


def _replace(cluster: BreakableCluster, node: Node) -> None:
    """Give a dead node an empty disk, and admit it, as an operator does."""
    cluster.wipe(node)
    cluster.restart([node])
    admitted = run(cluster.directory, "node", "admit", node.id, *reach(cluster))
    assert admitted.status == 0, admitted


def _goes_on(node: Node) -> bool:
    """Whether a node that was started is ready in the end. If not it must have said why, and not by a mishap."""
    eventually(lambda: not node.alive or node.ready, within_seconds=STARTS_SECONDS, what=f"{node.id} starts or refuses")
    if node.alive:
        return True
    assert node.program.status == REFUSED, node.program.last_words()
    assert "Traceback" not in node.program.said(), node.program.last_words()
    return False


@fault
def node_replaced(field: Field) -> Iterator[None]:
    """By one with an empty disk."""
    node = field.follower
    node.program.kill()
    yield
    _replace(field.cluster, node)


@fault
def files_damaged(field: Field) -> Iterator[None]:
    """Of a follower that does not run: it refuses to start, or does not need what is gone."""
    node = field.follower
    node.program.kill()
    damage(node.data, field.dice)
    node.start()
    yield
    if not _goes_on(node):
        _replace(field.cluster, node)


def damage(data: Path, dice: random.Random) -> str:
    """Change some bytes of one of the files that a node keeps, or cut it. Returns what was done."""
    files = [path for path in sorted(data.rglob("*")) if path.is_file() and path.name not in OWN_FILES]
    path = dice.choice([one for one in files if one.stat().st_size])
    size = path.stat().st_size
    if dice.random() < 0.3:
        os.truncate(path, cut := dice.randrange(size))
        return f"{path} is cut from {size} to {cut} bytes"
    at = dice.randrange(size)
    with path.open("r+b") as file:
        file.seek(at)
        before = file.read(64)
        file.seek(at)
        file.write(bytes(byte ^ 0xFF for byte in before))
    return f"{path} has other bytes from {at} to {at + len(before)} of {size}"


@fault
def backup_taken(field: Field) -> Iterator[None]:
    """While a node is gone. What is in it is judged in the end."""
    node = field.dice.choice(field.cluster.nodes)
    node.program.kill()
    backups.take(field.cluster)
    yield
    node.start()


@fault
def disk_put_back(field: Field) -> Iterator[None]:
    """A follower gets back the disk that it had some time ago, as of a restored machine. It must be told so."""
    node, cluster = field.follower, field.cluster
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
        lambda: not node.alive, within_seconds=STARTS_SECONDS, what=f"{node.id} is told that its disk is an old one"
    )
    assert "older copy" in node.program.said(), node.program.last_words()
    _replace(cluster, node)


NEED_DISKS = {"disk full", "disk nearly full"}
