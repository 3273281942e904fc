"""The WAL as PySyncObj sees it.

Every change that the library makes to the log, term, vote or commit index passes through here. A change that Raft
forbids raises `InvariantViolation`, which stops the node.
"""

from pysyncobj.journal import Journal

from runstate_cluster.runtime.fatal import InvariantViolation
from runstate_cluster.runtime.interfaces import LogRecord, WalPort

# Guard: PySyncObj reads the whole rest of the log, possibly from disk, to check one entry and see whether any follows.
TAIL_READ_ENTRIES = 2


class LogView(Journal):  # type: ignore[misc]
    """PySyncObj's journal interface. Positions count from the first entry that the WAL retains."""

    def __init__(self, wal: WalPort, commit_index: int) -> None:
        self.wal = wal
        self.commit_index = commit_index
        self.ignore_truncation = True  # set for each request by `Consensus.append_entries`

    def __len__(self) -> int:
        return len(self.wal)

    def __getitem__(self, item: int | slice) -> LogRecord | list[LogRecord]:
        if isinstance(item, int):
            return self.wal[item]
        count = TAIL_READ_ENTRIES if item.stop is None else item.stop - item.start
        return self.wal.entries(self.wal.first_index + item.start, count)

    def add(self, command: bytes, idx: int, term: int) -> None:
        wal = self.wal
        if idx != wal.last_index + 1 or not wal.last_term <= term <= wal.getCurrentTerm():
            raise InvariantViolation(
                f"entry {idx} of term {term} cannot follow {wal.last_index} of term {wal.last_term}"
            )
        wal.add(command, idx, term)

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802
        if self.ignore_truncation:
            return
        index = self.wal.first_index + position
        if index <= self.commit_index:
            raise InvariantViolation(f"cannot truncate the log at entry {index}: {self.commit_index} is committed")
        self.wal.deleteEntriesFrom(position)

    def setCurrentTerm(self, term: int, vote: str | None) -> None:  # noqa: N802
        earlier_vote = self.wal.getVotedForNodeId()
        if term == self.wal.getCurrentTerm() and earlier_vote not in (None, vote):
            raise InvariantViolation(f"a second vote in term {term}: {earlier_vote} and {vote}")
        self.wal.setCurrentTerm(term, vote)

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802
        if index == self.commit_index:
            return
        if not self.commit_index < index <= self.wal.last_index:
            raise InvariantViolation(f"commit index {self.commit_index} would become {index} of {self.wal.last_index}")
        self.commit_index = index
        self.wal.setRaftCommitIndex(index)
