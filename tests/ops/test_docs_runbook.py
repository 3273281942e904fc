"""Run the shell blocks of the runbook, the upgrade guide and the recovery guide against real clusters."""

import re
import shutil
from pathlib import Path

import pytest

from chaos.harness.cluster import OPERATOR_KEY, Cluster, Node
from chaos.harness.waiting import eventually
from ops.docgen import pages
from runstate import Runstate
from tests.integration.support.doc_examples import Block, reader, run, sections
from tests.sdk.support.settings import options


def commands(page: str) -> list[Block]:
    """Return the blocks of a page in ops/ that have no `not run` marker, including those in numbered steps."""
    text = re.sub(r"^ {3}", "", (pages.ROOT / "ops" / page).read_text(encoding="utf-8"), flags=re.MULTILINE)
    found = [block for _, blocks in sections(text) for block in blocks if not (block.note or "").startswith("not run")]
    assert found
    return found


def follow(blocks: list[Block], cluster: Cluster, node: Node) -> None:
    """Run the blocks as an operator on the node's machine, next to its `node.toml`."""
    variables = {"RUNSTATE_ENDPOINTS": ",".join(cluster.urls), "RUNSTATE_OPERATOR_KEY": OPERATOR_KEY}
    run(blocks, reader(variables, "default"), node.config_path.parent)


@pytest.mark.parametrize("page", ["RUNBOOK.md", "UPGRADING.md"])
def test_maintenance_commands_succeed(shared_cluster: Cluster, page: str) -> None:
    follow(commands(page), shared_cluster, shared_cluster.nodes[0])


def test_each_recovery_procedure_keeps_the_data(tmp_path: Path) -> None:
    """Lose one disk, then two, then all three."""
    admit, dry_run, recover, restore = commands("RECOVERY.md")
    with Cluster(tmp_path / "cluster") as cluster:
        space = cluster.start().space()
        n1, n2, n3 = cluster.nodes

        def lose(*nodes: Node) -> None:
            for node in nodes:
                node.program.kill()
                shutil.rmtree(node.data)

        def stored(value: str) -> str:
            with Runstate(**options(space)) as client:
                return client.once(name="stored")(lambda: value)()

        assert stored("first") == "first"

        lose(n3)
        cluster.rejoin(n3)
        follow([admit], cluster, n3)
        cluster.wait_ready()
        follow([Block("sh", "runstate backup monday.backup")], cluster, n1)

        lose(n2, n3)
        n1.program.terminate()
        exits_with_64 = f"status=0; {dry_run.text.strip()} 2>&1 || status=$?; test $status = 64"
        follow([Block("sh", exits_with_64), recover], cluster, n1)
        cluster.restart(cluster.nodes)
        assert stored("after the recovery") == "first"

        lose(n1, n2, n3)
        follow([restore], cluster, n1)
        cluster.restart(cluster.nodes)
        assert stored("after the restore") == "first"


@pytest.mark.skipif(shutil.which("jq") is None, reason="needs jq")
def test_inspect_examples_find_a_claim(tmp_path: Path) -> None:
    (inspect,) = commands("docs/reference/node-errors.md")
    with Cluster(tmp_path / ".runstate", 1) as cluster, Runstate(**options(cluster.start().space())) as client:
        (node,) = cluster.nodes
        with client.scopes.join("work").claim("X"):
            applied = node.metric("runstate_raft_applied_index")
            eventually(
                lambda: node.metric("runstate_raft_image_index") >= applied, within_seconds=30, what="a snapshot"
            )
            shown = Block("sh", inspect.text, printed='…"claims.acquire"…\n["X",…]\n[…,"claim.acquired",…]')
            run([shown], reader({}, "default"), tmp_path)
