"""`runstate backup`, `verify`, `space export` and `space import` against real nodes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.cli import operator_flags
from chaos.harness.cluster import Cluster
from chaos.harness.waiting import HANG_SECONDS
from tests.api.support.cli import run
from tests.forward_proxy import closed_port

pytestmark = pytest.mark.slow


UNCACHED = f"{sys.executable} -B"  # a file size limit would also truncate the shared bytecode cache


def test_backup_is_verified_offline(shared_cluster: Cluster, tmp_path: Path) -> None:
    space = shared_cluster.space("to be kept")
    shown = run(tmp_path, "backup", "b", "--json", *operator_flags(shared_cluster))
    assert (shown.status, shown.err) == (0, "")
    assert [path.name for path in tmp_path.iterdir()] == ["b"]
    said = json.loads(shown.out)
    assert {"id": space.id, "name": "to be kept"}.items() <= said["spaces"][-1].items()
    shown = run(tmp_path, "verify", "b")
    assert (shown.status, shown.err) == (0, "")
    assert f"cluster {said['clusterId']}" in shown.out
    assert json.loads(run(tmp_path, "verify", "b", "--json").out) == said


def test_backup_can_be_piped_to_verify(shared_cluster: Cluster, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "runstate_api.cli"]
    with subprocess.Popen(
        [*command, "backup", "-", *operator_flags(shared_cluster)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=tree_environ(),
    ) as backup:
        checked = subprocess.run(
            [*command, "verify", "-"],
            stdin=backup.stdout,
            capture_output=True,
            env=tree_environ(),
            timeout=HANG_SECONDS,
        )
        assert backup.communicate()[1].startswith(b"cluster ")
    assert (backup.returncode, checked.returncode) == (0, 0)
    assert checked.stdout.startswith(b"- is a valid backup")


def test_failed_write_keeps_the_previous_backup(shared_cluster: Cluster, tmp_path: Path) -> None:
    shown = run(tmp_path, "backup", "no/such/b", *operator_flags(shared_cluster))
    assert (shown.status, shown.err) == (70, "runstate: failed to write no/such/b: No such file or directory\n")
    (tmp_path / "b").write_text("yesterday's")
    limited = f"ulimit -f 1; exec {UNCACHED} -m runstate_api.cli backup b {' '.join(operator_flags(shared_cluster))}"
    ran = subprocess.run(["bash", "-c", limited], cwd=tmp_path, capture_output=True, text=True, env=tree_environ())
    assert (ran.returncode, ran.stderr) == (70, "runstate: failed to write b: File too large\n")
    assert [(path.name, path.read_text()) for path in tmp_path.iterdir()] == [("b", "yesterday's")]


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("backup - > /dev/full", "failed to write to standard output: No space left on device"),
        ("space export spc_1 s", ": File too large. Set TMPDIR to a directory with enough free space"),
    ],
)
def test_full_disk_is_reported_in_one_line(shared_cluster: Cluster, tmp_path: Path, command: str, said: str) -> None:
    program, *others = command.partition(" >")
    flags = " ".join(operator_flags(shared_cluster))
    limited = f"ulimit -f 1; exec {UNCACHED} -m runstate_api.cli {program} {flags}{''.join(others)}"
    ran = subprocess.run(["bash", "-c", limited], cwd=tmp_path, capture_output=True, text=True, env=tree_environ())
    assert ran.returncode != 0
    assert ran.stderr.splitlines()[0].endswith(said), ran


def test_failed_download_reports_the_cause_and_leaves_no_file(shared_cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "key").write_text("rsop_of-somebody-else")
    shown = run(tmp_path, "backup", "b", "--endpoints", shared_cluster.urls[0], "--operator-key-file", "key")
    assert shown.status == 70
    assert "UNAUTHENTICATED" in shown.err
    with closed_port() as port:
        shown = run(tmp_path, "backup", "b", "--endpoints", f"http://127.0.0.1:{port}", "--operator-key-file", "key")
    assert (shown.status, shown.err.splitlines()[0]) == (70, "runstate: failed to download a backup from any node:")
    assert list(tmp_path.iterdir()) == [tmp_path / "key"]


@pytest.mark.parametrize("file", ["missing", ".", "/dev/null"])
def test_verify_rejects_a_non_backup_in_one_line(file: str, tmp_path: Path) -> None:
    shown = run(tmp_path, "verify", file)
    assert (shown.status, len(shown.err.splitlines())) == (1, 1)


def test_space_is_exported_from_a_cluster_or_backup_and_imported(shared_cluster: Cluster, tmp_path: Path) -> None:
    space = shared_cluster.space("moved")
    run_id = space.do(shared_cluster.nodes[0], "PUT", "/runs/kept")["id"]
    assert run(tmp_path, "backup", "b", *operator_flags(shared_cluster)).status == 0
    for source in ([], ["--backup", "b"]):
        shown = run(tmp_path, "space", "export", space.id, "-", *(source or operator_flags(shared_cluster)))
        assert shown.status == 0, shown
        assert [json.loads(line)["id"] for line in shown.out.splitlines()] == [space.id, run_id]
    (tmp_path / "s.jsonl").write_text(shown.out)
    shown = run(tmp_path, "space", "import", "s.jsonl", "--name", "new", *operator_flags(shared_cluster))
    assert (shown.status, shown.err) == (0, "")
    assert [shown.out.strip(), "new"] in [
        row.split()[:2] for row in run(tmp_path, "space", "list", *operator_flags(shared_cluster)).out.splitlines()
    ]
    shown = run(tmp_path, "space", "export", "spc_1", "s", "--backup", "b")
    assert (shown.status, shown.err[:44]) == (64, "runstate: space 'spc_1' not found; available")


def test_backup_follows_symlinks_and_replaces_only_regular_files(shared_cluster: Cluster, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "latest").symlink_to("b")
    for name, status in (("pipe", 64), ("latest", 0), ("b/c", 70)):
        shown = run(tmp_path, "backup", name, *operator_flags(shared_cluster))
        assert (shown.status, len(shown.err.splitlines())) == (status, int(status > 0)), shown
    assert (tmp_path / "pipe").is_fifo()
    assert (tmp_path / "latest").is_symlink()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["b", "latest", "pipe"]
