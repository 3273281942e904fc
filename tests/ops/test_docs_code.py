"""Every program and command of the site runs as it stands there, against a real cluster, and prints what is below it.

What a page includes is tested where it lives: the client's README in `tests/sdk/test_readme.py`.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from chaos.harness.cluster import OPERATOR_KEY, Cluster
from ops.docs import pages
from tests.integration.doc_examples import Block, reader, run, sections
from tests.sdk.pythons import SDK

NOT_RUN_MAX = 3  # blocks that cannot run here, on all pages together
README = pages.ROOT / "README.md"
RUNBOOK = pages.ROOT / "ops/RUNBOOK.md"
GENERATED = {"client", "commands", "node-options"}


def blocks(path: Path) -> list[Block]:
    return [block for _, found in sections(path.read_text(encoding="utf-8")) for block in found]


SHOWN = {
    name: blocks(path)
    for name, path in {**{name: pages.DOCS / f"{name}.md" for name in pages.names()}, "README": README}.items()
    if name not in GENERATED
}
TO_RUN = {name: [block for block in shown if block.note is None] for name, shown in SHOWN.items()}
(BEGIN, *_) = (block.text for block in SHOWN["http"])


def can_follow() -> bool:
    """Whether this machine has what the pages presuppose."""
    if not shutil.which("jq") or not shutil.which("curl"):
        return False
    return "--json" in subprocess.run(["curl", "--help", "all"], capture_output=True, text=True, check=False).stdout


pytestmark = pytest.mark.skipif(not can_follow(), reason="needs jq, and curl 7.82 or newer")


@pytest.mark.parametrize("page", [name for name, found in TO_RUN.items() if found])
def test_it_runs_and_prints_what_the_page_says(shared_cluster: Cluster, tmp_path: Path, page: str) -> None:
    """Each page in a space of its own, so that none finds what another one declared."""
    environ = reader({**shared_cluster.space(page).environ(), "PYTHONPATH": str(SDK)}, "default")
    run(TO_RUN[page], environ, tmp_path, BEGIN)


def test_the_commands_of_the_runbook_do_what_they_say(shared_cluster: Cluster, tmp_path: Path) -> None:
    """Teams, backups, a space that is moved: whatever stands there in a block of its own."""
    space = shared_cluster.space("research")
    commands = [
        Block(block.language, block.text.replace("spc_…", space.id))
        for block in blocks(RUNBOOK)
        if block.language == "sh" and block.note is None
    ]
    run(commands, {**reader(space.environ(), "default"), "RUNSTATE_OPERATOR_KEY": OPERATOR_KEY}, tmp_path)


def test_a_node_takes_the_configuration_of_the_runbook(tmp_path: Path) -> None:
    """With the certificates that its text says how to make."""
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


def test_hardly_anything_is_left_out() -> None:
    assert all(block.language in ("python", "sh") for found in TO_RUN.values() for block in found)
    left_out = [block for found in SHOWN.values() for block in found if block.note]
    elsewhere = [block for block in left_out if block.note and block.note.startswith("runs: in ")]
    assert len(left_out) - len(elsewhere) <= NOT_RUN_MAX
    for block in elsewhere:
        assert block.note
        assert block.text in (pages.ROOT / block.note.removeprefix("runs: in ")).read_text(), block
