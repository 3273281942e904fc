"""The client's README is true: each program in it is run as it stands there, and prints what stands below it.

The programs of a section share a folder and a run.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import runstate
from chaos.harness.builds import tree_environ
from chaos.harness.ports import PortBlock
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from runstate.testing import Server
from tests.integration.doc_examples import Block, reader, run, sections
from tests.sdk.pythons import SDK

README = SDK / "README.md"
SECTIONS = {title: blocks for title, blocks in sections(README.read_text()) if blocks}


def programs(title: str) -> list[Block]:
    return [block for block in SECTIONS[title] if block.language == "python"]


@pytest.mark.slow
@pytest.mark.parametrize("title", [title for title in SECTIONS if title != "Testing your own code"])
def test_its_programs_run_and_print_what_it_says(memory_server: Server, tmp_path: Path, title: str) -> None:
    run(programs(title), reader({**memory_server.environ(), "PYTHONPATH": str(SDK)}, title), tmp_path)


@pytest.mark.slow
def test_its_tests_pass(tmp_path: Path) -> None:
    for block in programs("Testing your own code"):
        (tmp_path / block.file).write_text(block.text)
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("RUNSTATE", "PYTEST"))}
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider"]
    done = subprocess.run(command, env=environ, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "2 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_who_follows_its_beginning_succeeds(tmp_path: Path) -> None:
    """Word by word, in an environment that has nothing yet. What `make up` runs has a port of its own here."""
    up, install, run_twice = (block.text for block in SECTIONS["Start"] if block.language == "sh")
    assert up == "make up\n"
    shutil.copytree(SDK, tmp_path / "sdk", ignore=shutil.ignore_patterns("__pycache__"))
    (research,) = programs("Start")
    (tmp_path / research.file).write_text(research.text)
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "RUNSTATE"))}
    with PortBlock() as block:
        command = [sys.executable, "-m", "runstate_api.cli", "up", "--port", str(block.ports[0])]
        cluster = Program("up", command, tmp_path / "up.log", environ=tree_environ(), directory=tmp_path)
        try:
            for commands in (install, run_twice):
                eventually(lambda: "Ctrl-C stops" in cluster.said(), within_seconds=60, what=cluster.last_words)
                done = subprocess.run(
                    ["sh", "-ec", commands], cwd=tmp_path, env=clean, capture_output=True, text=True, check=False
                )
                assert done.returncode == 0, done.stderr
        finally:
            cluster.close()
    said = sorted(done.stdout.splitlines())
    assert len(said) == 3
    assert said[0].endswith("does the work")
    assert said[1] == said[2] == f"what {said[0].removesuffix(' does the work')} found about acme"


def test_the_reference_has_every_name() -> None:
    headings = re.findall(r"^#+ (?:runstate\.)?([\w.]+)", (SDK / "../ops/docs/client.md").read_text(), re.MULTILINE)
    told = set(headings) | {f"a{name}" for name in headings} | {f"Blocking{name}" for name in headings}
    aliases = {"Amount", "AuthenticationError", "BudgetsAdminAPI", "Duration", "Per", "Runstate", "WaitTimeoutError"}
    assert set(runstate.__all__) - told - aliases == {"__version__"}
