"""Memory limits are read from made-up /proc and cgroup files."""

import resource
from pathlib import Path

import pytest

from runstate_cluster.memory.gauge import MIB
from runstate_cluster.memory.limits import Limit, Usage, read_limits, read_usage

OWN = Usage(resident=100 * MIB, data=150 * MIB, mapped=(64 << 30) + 200 * MIB)


def write(directory: Path, files: dict[str, object]) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (directory / name).write_text(f"{content}\n")


def cgroup_limits(proc: Path, cgroup: str, *mounts: str) -> list[tuple[str, int]]:
    write(proc / "self", {"cgroup": cgroup, "mountinfo": "\n".join(["1 0 8:1 / / rw - ext4 /dev/sda1 rw", *mounts])})
    return [(one.source, one.bytes // MIB) for one in read_limits(OWN, proc) if one.source.startswith("cgroup")]


def v2(directory: Path, *, limit: object = "max", high: object = "max", anon: int = 100, cache: int = 0) -> None:
    stat = f"anon {anon * MIB}\nactive_file {cache * MIB // 2}\ninactive_file {cache * MIB // 2}\nslab_reclaimable 0"
    current = (anon + cache) * MIB
    write(directory, {"memory.max": limit, "memory.high": high, "memory.current": current, "memory.stat": stat})


def test_cgroup_v2_counts_ancestors_and_other_processes_but_not_the_page_cache(tmp_path: Path) -> None:
    root = tmp_path / "cgroup fs"
    v2(root / "pods", limit=2048 * MIB, anon=1700, cache=300)
    v2(root / "pods/pod")
    v2(root / "pods/pod/node", limit=1024 * MIB, high=900 * MIB, cache=800)
    mount = f"2 1 0:2 / {tmp_path}/cgroup\\040fs rw shared:4 - cgroup2 cgroup2 rw"
    assert cgroup_limits(tmp_path, "0::/pods/pod/node", mount) == [
        ("cgroup memory.high", 900),
        ("cgroup memory.max", 448),
    ]


@pytest.mark.parametrize("path", ["/", "/docker/4f1c"], ids=["own namespace", "host's namespace"])
def test_a_container_sees_its_cgroup_at_the_mount_point(tmp_path: Path, path: str) -> None:
    v2(tmp_path / "fs", limit=512 * MIB)
    mount = f"2 1 0:2 {path} {tmp_path}/fs ro - cgroup2 cgroup rw"
    assert cgroup_limits(tmp_path, f"0::{path}", mount) == [("cgroup memory.max", 512)]


def test_cgroup_v1_is_read_from_the_memory_hierarchy_only(tmp_path: Path) -> None:
    for name, limit in (("memory", 9223372036854771712), ("memory/node", 512 * MIB), ("cpu/node", MIB)):
        stat = (
            f"hierarchical_memory_limit {limit}\ntotal_cache {400 * MIB}\ntotal_rss {110 * MIB}\ntotal_shmem {2 * MIB}"
        )
        write(tmp_path / name, {"memory.stat": stat})
    mounts = [f"2 1 0:2 / {tmp_path}/{name} rw - cgroup cgroup rw,{name}" for name in ("cpu", "memory")]
    mounts.append(f"4 1 0:4 / {tmp_path}/unified rw - cgroup2 cgroup2 rw")
    assert cgroup_limits(tmp_path, "4:memory:/node\n1:cpu:/node\n0::/", *mounts) == [
        ("cgroup memory.limit_in_bytes", 500)
    ]


@pytest.mark.parametrize("cgroup", ["", "nonsense", "0::/../outside", "0::/missing", "0::/broken"])
def test_an_unreadable_cgroup_is_no_limit(tmp_path: Path, cgroup: str) -> None:
    v2(tmp_path / "fs/broken", limit="many")
    v2(tmp_path / "outside", limit=MIB)
    assert cgroup_limits(tmp_path, cgroup, f"2 1 0:2 / {tmp_path}/fs rw - cgroup2 cgroup2 rw") == []


def test_physical_limit_is_available_memory_or_else_total_memory(tmp_path: Path) -> None:
    assert read_limits(OWN, tmp_path)[0].bytes > 256 * MIB
    write(tmp_path, {"meminfo": "MemTotal: 16777216 kB\nMemFree: 1024 kB\nMemAvailable: 1048576 kB"})
    assert read_limits(OWN, tmp_path)[0] == Limit("physical memory", 1124 * MIB)


def test_the_snapshot_map_is_deducted_from_the_address_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = {resource.RLIMIT_DATA: 512 * MIB, resource.RLIMIT_AS: 65 << 30}
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (sizes[kind], resource.RLIM_INFINITY))
    assert read_limits(OWN, tmp_path)[1:] == [
        Limit("RLIMIT_DATA", 512 * MIB, True),
        Limit("RLIMIT_AS", 974 * MIB, True),
    ]


def test_mapped_file_pages_are_not_resident_memory(tmp_path: Path) -> None:
    assert read_usage(tmp_path) is None
    write(tmp_path / "self", {"statm": "9000 700 500 10 0 300 0"})
    page = resource.getpagesize()
    assert read_usage(tmp_path) == Usage(200 * page, 300 * page, 9000 * page)
