"""Take backups during faults and verify them.

Each backup must equal the state at one log index and include every write acknowledged before it was requested. The last
backup must restore to a working cluster.
"""

import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from chaos.harness.cli import operator_flags, run
from chaos.harness.cluster import Cluster
from chaos.harness.committed_log import committed_log
from chaos.harness.load.record import Request
from runstate_cluster.backup.format import Reader
from runstate_cluster.raft.state import ENTRY
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import decode_entry
from runstate_statemachine.store.snapshot import content_of


def _backup_files(cluster: Cluster) -> list[Path]:
    """Return the backups, oldest first. Each file name is the monotonic time at which the backup was requested."""
    return sorted(cluster.directory.glob("*.backup"))


def take(cluster: Cluster) -> None:
    """Take a backup with `runstate backup`."""
    file = cluster.directory / f"{time.monotonic_ns():020}.backup"
    taken = run(cluster.directory, "backup", file.name, *operator_flags(cluster))
    assert taken.status == 0, taken


def check_contents(cluster: Cluster, requests: Sequence[Request]) -> Iterator[str]:
    """Compare each backup with a replay of the committed log, and yield the violations. The nodes must be stopped."""
    backups = _backup_files(cluster)
    log = committed_log(cluster) if backups else []
    machine, applied = Machine(), 0
    for file in backups:
        with file.open("rb") as source:
            reader = Reader(source)
            records = sum(1 for _ in reader)
        head = reader.head
        for command, index, _ in log[applied : head.index]:
            if command[0] == ENTRY:
                machine.apply(index, decode_entry(command[1:]))
        applied = max(applied, head.index)
        if (head.records, head.content) != (records, content_of(machine.store).digest.hex()):
            yield f"{file.name} differs from the state at log index {head.index}"
        answered = max((one.index for one in requests if one.ended_ns < int(file.stem)), default=0)
        if answered > head.index:
            yield f"{file.name} ends at index {head.index}, but {answered} was acknowledged before the backup began"


def check_restore(cluster: Cluster) -> None:
    """Restore the last backup to a one-node cluster and check that it accepts writes."""
    for file in _backup_files(cluster)[-1:]:
        with Cluster(cluster.directory / "restored", count=1) as restored:
            config = str(restored.nodes[0].config_path)
            made = run(cluster.directory, "restore", str(file), "--quiet-period", "0", "--config", config)
            assert made.status == 0, made
            restored.nodes[0].start()
            restored.wait_ready()
            assert restored.space("after the restore").id
