"""Run the commands of the runbook against a real cluster."""

from pathlib import Path

import pytest

from chaos.harness.cluster import OPERATOR_KEY, Cluster
from ops.docgen import pages
from tests.integration.support.doc_examples import Block, blocks, can_follow, reader, run

RUNBOOK = pages.ROOT / "ops/RUNBOOK.md"

needs_curl = pytest.mark.skipif(not can_follow(), reason="needs jq, and curl 7.82 or newer")


@needs_curl
def test_runbook_commands_succeed(shared_cluster: Cluster, tmp_path: Path) -> None:
    """Run every shell block of the runbook, including those for tenants, backups and moving a space."""
    space = shared_cluster.space("research")
    commands = [
        Block(block.language, block.text.replace("spc_…", space.id))
        for block in blocks(RUNBOOK)
        if block.language == "sh" and block.note is None
    ]
    run(commands, {**reader(space.environ(), "default"), "RUNSTATE_OPERATOR_KEY": OPERATOR_KEY}, tmp_path)
