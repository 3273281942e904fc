"""A size-limited in-memory cache of the most recent log entries, without gaps.

Nearly all reads are of the last few thousand entries. Only a follower that is far behind needs older ones from disk.
The cache never evicts on its own, because only its owner knows which entries are durable.
"""

from runstate_cluster.wal.records import LogEntry

NO_BOUND = 1 << 62
_OVERHEAD_BYTES = 200  # approximately a tuple, two integers, a bytes object and a list slot


def _cost(entry: LogEntry) -> int:
    return len(entry[0]) + _OVERHEAD_BYTES


def limit_to_bytes(entries: list[LogEntry], max_bytes: int) -> list[LogEntry]:
    """Return the longest prefix whose commands fit in `max_bytes`, but always at least the first entry."""
    if max_bytes == NO_BOUND:
        return entries
    for position, (command, _, _) in enumerate(entries):
        max_bytes -= len(command)
        if max_bytes < 0 and position:
            return entries[:position]
    return entries


class TailCache:
    """Consecutive entries starting at `first_index`. `shrink` keeps their size near `limit_bytes`."""

    def __init__(self, limit_bytes: int, entries: list[LogEntry]) -> None:
        self._limit_bytes = limit_bytes
        self.reset(entries)

    def reset(self, entries: list[LogEntry]) -> None:
        self._entries = entries
        self.first_index = entries[0][1] if entries else 1
        self.size_bytes = sum(map(_cost, entries))

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def last_term(self) -> int:
        """Term of the last entry; 0 when there is none."""
        return self._entries[-1][2] if self._entries else 0

    def __getitem__(self, index: int) -> LogEntry:
        """Return the entry with this log index, which must be cached."""
        return self._entries[index - self.first_index]

    def between(self, index: int, end: int) -> list[LogEntry]:
        """Return the cached entries from `index` to `end - 1`. `index` must not be below `first_index`."""
        start = index - self.first_index
        assert start >= 0, (index, self.first_index)
        return self._entries[start : max(start, end - self.first_index)]

    def append(self, entry: LogEntry) -> None:
        if not self._entries:
            self.first_index = entry[1]
        self._entries.append(entry)
        self.size_bytes += _cost(entry)

    def truncate(self, last_index: int) -> None:
        """Drop the entries after `last_index`, which must be cached."""
        keep = last_index + 1 - self.first_index
        assert keep > 0, (last_index, self.first_index)
        self.size_bytes -= sum(map(_cost, self._entries[keep:]))
        del self._entries[keep:]

    def drop_before(self, index: int) -> None:
        """Drop the entries below index."""
        count = index - self.first_index
        if count > 0:
            self.size_bytes -= sum(map(_cost, self._entries[:count]))
            del self._entries[:count]
            self.first_index = index

    def shrink(self, durable_index: int) -> None:
        """If over the limit, evict the oldest entries down to three quarters of it, so that eviction is rare.

        The last entry and entries after `durable_index` are never evicted.
        """
        if self.size_bytes <= self._limit_bytes:
            return
        count, freed_bytes = 0, 0
        droppable = min(len(self._entries) - 1, durable_index + 1 - self.first_index)
        while count < droppable and self.size_bytes - freed_bytes > self._limit_bytes * 3 // 4:
            freed_bytes += _cost(self._entries[count])
            count += 1
        self.drop_before(self.first_index + count)
