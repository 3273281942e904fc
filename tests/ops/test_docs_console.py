"""Run the command of the console reference that reads the audit log, which needs the operator key."""

from pathlib import Path

import pytest

from chaos.harness.cluster import OPERATOR_KEY, Cluster
from ops.docgen import pages
from tests.integration.support.doc_examples import Block, blocks, can_follow, reader, run

PAUSE = """
import runstate

rs = runstate.Runstate()
rs.mailboxes.ensure("reviews")
rs.mailboxes.pause("reviews")
"""


@pytest.mark.skipif(not can_follow(), reason="needs jq, and curl 7.82 or newer")
def test_audit_log_shows_the_latest_change(shared_cluster: Cluster, tmp_path: Path) -> None:
    (read,) = blocks(pages.DOCS / "reference/console.md")
    environ = {**shared_cluster.space("audited").environ(), "RUNSTATE_OPERATOR_KEY": OPERATOR_KEY}
    run([Block("python", PAUSE), read], reader(environ, "default"), tmp_path)
