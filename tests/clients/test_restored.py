"""Released clients watch events while their cluster is lost and restored from a backup at the same address.

Their cursors become invalid. Client 0.3.0 continues with new events automatically, and older clients report the error
to the application.
"""

from __future__ import annotations

from pathlib import Path

from chaos.harness.cli import operator_flags, run
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.waiting import eventually
from tests.clients.program import ClientProgram


def begin(space: Space, node: Node, scope_id: str, key: str) -> dict[str, str]:
    """Cause an event in the run."""
    held = {"scopeId": scope_id, "key": key}
    return held | {
        "token": space.do(node, "POST", "/once/acquire", held | {"holder": "h", "holderSession": "s"})["token"]
    }


def test_watchers_resume_or_report_an_expired_cursor_after_restore(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", count=1) as cluster:
        (node,) = cluster.start().nodes
        space = cluster.space()
        scope_id = space.do(node, "PUT", "/runs/watched")["id"]
        run_of = {"RUNSTATE_RUN": "watched"}
        with (
            ClientProgram("0.3.0", "run_events.py", space, node, tmp_path, **run_of) as newer,
            ClientProgram("0.2.0", "watch_until_refused.py", space, node, tmp_path, scope_id) as older,
        ):
            numbers = iter(range(1000))

            def told(program: ClientProgram, fact: str) -> bool:
                """Return whether the watcher has seen an event. If not, cause another one."""
                if any(fact in line for line in program.seen()):
                    return True
                begin(space, node, scope_id, f"before {next(numbers)}")
                return False

            assert run(tmp_path, "backup", "b", *operator_flags(cluster)).status == 0
            eventually(lambda: told(newer, "event 1"), within_seconds=60, what=newer.program.log_tail)
            eventually(lambda: told(older, "once.acquired"), within_seconds=60, what=older.program.log_tail)
            node.program.kill()
            node.data.rename(tmp_path / "lost")
            assert run(tmp_path, "restore", "b", "--quiet-period", "0", "--config", str(node.config_path)).status == 0
            node.start()
            cluster.wait_ready()
            assert older.wait_for("refused") == "CURSOR_EXPIRED"

            def over() -> bool:
                space.do(node, "POST", "/once/complete", begin(space, node, scope_id, f"after {next(numbers)}"))
                return newer.program.status is not None

            eventually(over, within_seconds=60, what=newer.program.log_tail)
            ended = [key for kind, key, _ in newer.finish()["seen"] if kind == "once.completed"]
            assert all(key.startswith("after ") for key in ended)
