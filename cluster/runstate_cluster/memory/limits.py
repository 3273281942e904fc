"""Read a process's memory usage and limits on Linux.

Each limit counts something else, so each is converted to the memory that this process can reach under it:

| Limit | Counts | Deducted from the limit |
| --- | --- | --- |
| cgroup, physical memory | Resident anonymous memory | What other processes use and the kernel cannot reclaim |
| RLIMIT_DATA | Private writable mappings | Nothing |
| RLIMIT_AS | Private writable mappings | All other mappings, such as the snapshot's 64 GiB |

The page cache and the snapshot's mapped pages never count, because the kernel reclaims them before it kills a process.
A file that is missing or malformed, as under a sandbox, means that its limit is unknown.
"""

import os
import re
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple

PAGE_BYTES = resource.getpagesize()
PROC = Path("/proc")

_UNLIMITED_V1 = 1 << 62  # cgroup v1 shows "no limit" as a number just below 2^63
_UNREADABLE = (OSError, ValueError, LookupError)


class Usage(NamedTuple):
    """The memory of a process, in bytes.

    Attributes:
        resident: Anonymous memory in RAM.
        data: Private writable mappings, whether in RAM or not.
        mapped: The whole address space in use.
    """

    resident: int
    data: int
    mapped: int


class Limit(NamedTuple):
    """The memory that a process can reach under one limit.

    Attributes:
        source: The name of the limit, for messages.
        is_virtual: Whether it limits `Usage.data` rather than `Usage.resident`.
    """

    source: str
    bytes: int
    is_virtual: bool = False


def read_usage(proc: Path = PROC) -> Usage | None:
    """Return this process's usage, or None on a system that does not report it."""
    try:
        with open(f"{proc}/self/statm", "rb", buffering=0) as file:
            mapped, resident, shared, _, _, data = map(int, file.read(256).split()[:6])
    except _UNREADABLE:
        return None
    return Usage((resident - shared) * PAGE_BYTES, data * PAGE_BYTES, mapped * PAGE_BYTES)


def read_limits(usage: Usage, proc: Path = PROC) -> list[Limit]:
    """Return every limit that applies to this process now. There is at least the machine's memory."""
    limits = [
        Limit(source, max(0, size - max(0, taken - usage.resident)))
        for source, size, taken in (*_cgroups(proc), _machine(proc))
    ]
    for source, kind, other in (
        ("RLIMIT_DATA", resource.RLIMIT_DATA, 0),
        ("RLIMIT_AS", resource.RLIMIT_AS, usage.mapped - usage.data),
    ):
        size = resource.getrlimit(kind)[0]
        if size != resource.RLIM_INFINITY:
            limits.append(Limit(source, max(0, size - other), is_virtual=True))
    return limits


class _Shared(NamedTuple):
    """A limit on several processes. `taken` is their memory that the kernel cannot reclaim."""

    source: str
    bytes: int
    taken: int


def _machine(proc: Path) -> _Shared:
    try:
        info = _read_table(proc / "meminfo")
        total, taken = info["MemTotal:"] << 10, (info["MemTotal:"] - info["MemAvailable:"]) << 10
    except _UNREADABLE:  # systemd's ProcSubset=pid hides the file
        total, taken = os.sysconf("SC_PHYS_PAGES") * PAGE_BYTES, 0
    return _Shared("physical memory", total, taken)


def _cgroups(proc: Path) -> list[_Shared]:
    found: list[_Shared] = []
    with suppress(*_UNREADABLE):
        for kind, directory in _cgroup_directories(proc):
            with suppress(*_UNREADABLE):  # for example, the memory controller is not enabled at this level
                found += _read_v2(directory) if kind == "cgroup2" else _read_v1(directory)
    return found


def _cgroup_directories(proc: Path) -> Iterator[tuple[str, Path]]:
    """Yield the file system type and directory of this process's memory cgroup and of each visible ancestor."""
    paths = {}
    for line in os.fsdecode((proc / "self/cgroup").read_bytes()).splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers or "memory" in controllers.split(","):
            paths["cgroup" if controllers else "cgroup2"] = PurePosixPath(name)
    for line in os.fsdecode((proc / "self/mountinfo").read_bytes()).splitlines():
        mount, _, described = line.partition(" - ")
        kind = described.partition(" ")[0]
        if kind not in paths or (kind == "cgroup" and "memory" not in described.split()[-1].split(",")):
            continue
        root, mount_point = map(_unescape, mount.split()[3:5])
        if paths[kind].is_relative_to(root) and ".." not in paths[kind].parts:
            below = paths[kind].relative_to(root)
            yield from ((kind, Path(mount_point, level)) for level in (below, *below.parents))


def _unescape(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def _read_v2(directory: Path) -> Iterator[_Shared]:
    # Above memory.high the kernel throttles the process so hard that it might as well be dead.
    sizes = {name: (directory / name).read_text().strip() for name in ("memory.max", "memory.high")}
    if limits := [(int(size), name) for name, size in sizes.items() if size != "max"]:
        size, name = min(limits)
        stat = _read_table(directory / "memory.stat")
        reclaimable = stat["active_file"] + stat["inactive_file"] + stat.get("slab_reclaimable", 0)
        yield _Shared(f"cgroup {name}", size, int((directory / "memory.current").read_text()) - reclaimable)


def _read_v1(directory: Path) -> Iterator[_Shared]:
    stat = _read_table(directory / "memory.stat")
    size = stat["hierarchical_memory_limit"]  # includes ancestors that a container cannot see
    if size < _UNLIMITED_V1:
        yield _Shared("cgroup memory.limit_in_bytes", size, stat["total_rss"] + stat.get("total_shmem", 0))


def _read_table(path: Path) -> dict[str, int]:
    return {fields[0]: int(fields[1]) for fields in map(str.split, path.read_text().splitlines())}
