"""Run the commands of the deployment and security guides."""

import re
from pathlib import Path

import pytest

from ops.docgen import pages
from tests.integration.support.doc_examples import Block, can_follow, reader, run, sections

RUNBOOK = pages.ROOT / "ops/RUNBOOK.md"

needs_curl = pytest.mark.skipif(not can_follow(), reason="needs jq, and curl 7.82 or newer")


@needs_curl
def test_runbook_sample_configuration_is_valid(tmp_path: Path) -> None:
    """Check the sample configuration, with certificates created by the commands in the runbook's text."""
    text = RUNBOOK.read_text(encoding="utf-8")
    ((configuration, *_),) = (blocks for title, blocks in sections(text) if title == "On several machines")
    commands = [" ".join(command.split()) for command in re.findall(r"`(runstate certs [^`]*n1[^`]*n3[^`]*)`", text)]
    assert len(commands) == 2
    (tmp_path / "certs").mkdir()
    (tmp_path / "node.toml").write_text(
        configuration.text.replace("/etc/runstate/", f"{tmp_path}/certs/").replace("/var/lib", str(tmp_path))
    )
    commands += ["openssl rand -hex 32 > certs/operator.key", "chmod 600 certs/operator.key"]
    commands += ["runstate config check --config node.toml"]
    run([Block("sh", "\n".join(commands))], reader({}, "default"), tmp_path)
