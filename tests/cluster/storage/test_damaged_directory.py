"""A node with a corrupt data directory either starts with all acknowledged state or reports the corruption.

Each case corrupts one location in a real node's directory and opens it as at startup. The recovered term, vote, log and
state are compared with the originals.
"""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from random import Random
from typing import Any, NoReturn

import pytest

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.node import Replica
from runstate_cluster.raft.state import ENTRY
from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.storage.crash_recovery import SnapshotResources, recover
from runstate_cluster.storage.data_directory import DataDirectoryError, open_data_directory
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.storage.snapshot_format import SnapshotError
from runstate_cluster.wal.log import WalError
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import decode_entry
from tests.cluster.support.loops import until
from tests.cluster.test_resources import begin, configs, write

pytestmark = pytest.mark.slow

DAMAGES = 60
ADVICE = ("Move the data directory aside", "move `image/` out of", "move the directory aside")


def end(reason: str, error: BaseException | None = None) -> NoReturn:
    raise AssertionError(reason) from error


async def live(config: NodeConfig) -> None:
    """Run a node until it has a snapshot and entries after it."""
    replica = Replica(config)
    await begin([replica])
    for number in range(200):
        await write(replica, b"before%d" % number)
    image = config.data / "image"
    await until(lambda: list(image.glob("*/data.mdb")))
    await replica.stop(1.0)


async def start(data: Path) -> tuple[Any, ...]:
    """Return the state that a node would start with. Startup errors propagate."""
    directory = open_data_directory(data, "n1")
    try:
        journal = directory.open_wal()
        worker = DiskThread(end)
        try:
            machine = Machine()
            ground = SnapshotResources(SnapshotDirectory(data / "image"), worker, journal.identity)
            image = await recover(journal, ground, machine)
            for command, index, _ in journal.entries(machine.index + 1, journal.last_index - machine.index):
                if command[0] == ENTRY:
                    machine.apply(index, decode_entry(command[1:]))
            records = machine.store.dump()
            image.close()
            promised = journal.getCurrentTerm(), journal.getVotedForNodeId(), journal.last_index
            return promised, machine.chain, records
        finally:
            worker.close()
            journal.close()
    finally:
        directory.close()


def damage(data: Path, dice: Random) -> str:
    """Flip a bit or truncate a file, and return a description of the change."""
    files = [path for path in sorted(data.rglob("*")) if path.is_file() and path.stat().st_size]
    path = dice.choice(files)
    size = path.stat().st_size
    with path.open("r+b") as file:
        if not dice.randrange(5):
            file.truncate(cut := dice.randrange(size))
            return f"{path.name} cut from {size} to {cut}"
        # Most of each file is preallocated and unused.
        written = len(file.read().rstrip(b"\0")) or size
        file.seek(at := dice.randrange(min(size, written + 1)))
        (byte,) = file.read(1)
        file.seek(at)
        file.write(bytes([byte ^ 1 << dice.randrange(8)]))
    return f"{path.name} flipped at {at} of {written}"


def test_corruption_is_harmless_or_reported_with_a_remedy(tmp_path: Path) -> None:
    (config,) = configs(tmp_path, 1)
    asyncio.run(live(config))
    (config.data / "ballast").unlink(missing_ok=True)  # large and holds no data
    whole = asyncio.run(start(config.data))
    refusals: dict[str, str] = {}
    for seed in range(DAMAGES):
        copy = tmp_path / "copy"
        shutil.copytree(config.data, copy)
        done = f"seed {seed}: {damage(copy, Random(seed))}"
        try:
            assert asyncio.run(start(copy)) == whole, done
        except (DataDirectoryError, SnapshotError, WalError) as error:
            refusals[done] = str(error)
        shutil.rmtree(copy)
    assert not {done: said for done, said in refusals.items() if not any(advice in said for advice in ADVICE)}
    assert len(refusals) > DAMAGES // 4, "inconclusive: too few corruptions were detected"
