"""Follow DEPLOYING.md and SECURITY.md: build the documented cluster on loopback, and run their commands against it."""

import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.cluster import SMALL_DISK
from chaos.harness.ports import HOST, PortBlock
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from ops.docgen import pages
from tests.integration.support.doc_examples import Block, blocks, can_follow, reader, run, sections

DEPLOYING = pages.ROOT / "ops/DEPLOYING.md"
SECURITY = pages.ROOT / "SECURITY.md"
REFERENCE = pages.DOCS / "reference/deployment.md"
RUNS_HERE = "runs: by tests/ops/test_docs_deploying.py"
SECTIONS = dict(sections(DEPLOYING.read_text(encoding="utf-8")))
BUILT = "On several machines"  # the section that the fixture follows

needs_curl = pytest.mark.skipif(not can_follow(), reason="needs jq, and curl 7.82 or newer")


@dataclass(frozen=True)
class Deployment:
    """The guide's three machines, as ports and directories of this one. `folder` is the operator's directory."""

    folder: Path
    ports: Sequence[int]
    nodes: list[Program]

    def localize(self, text: str) -> str:
        for index in range(3):
            text = text.replace(f"10.0.0.{index + 1}:7070", f"{HOST}:{self.ports[index]}")
            text = text.replace(f"10.0.0.{index + 1}:7080", f"{HOST}:{self.ports[index + 3]}")
        return re.sub(r"10\.0\.0\.\d", HOST, text)

    def follow(self, commands: Sequence[Block], begin: str = "", machine: str = "") -> None:
        local = [Block(block.language, self.localize(block.text), block.printed) for block in commands]
        run(local, reader({}, "default"), self.folder / machine, begin)

    def copy_secrets(self, node: str) -> None:
        certificates = self.folder / "certs"
        for file in (self.folder / "operator.key", certificates / "ca.pem", *certificates.glob(f"{node}*")):
            shutil.copy(file, self.folder / node)

    def start(self, number: int, sample: str) -> Program:
        """Adapt the sample configuration, which is n1's, to a node, and start that node."""
        node, home = f"n{number}", self.folder / f"n{number}"
        home.mkdir()
        self.copy_secrets(node)
        own, peers = sample.split("[peers]")
        own = re.sub(r"\bn1\b", node, own).replace("10.0.0.1", "0.0.0.0").replace("0.0.0.0", f"10.0.0.{number}")
        own = own.replace("/etc/runstate", str(home)).replace("/var/lib/runstate", str(home))
        marks = "".join(f"{option} = {value}\n" for option, value in SMALL_DISK.items())
        (home / "node.toml").write_text(self.localize(f"{own}{marks}[peers]{peers}"))
        command = [sys.executable, "-m", "runstate_api.cli", "node", "--config", "node.toml"]
        self.nodes.append(Program(node, command, home / "log", environ=tree_environ()))
        return self.nodes[-1]


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """Follow the guide's five steps, and save the variables of the last one in `env`."""
    secrets, configuration, bootstrap, space = SECTIONS[BUILT]
    with PortBlock() as block, ExitStack() as stack:
        made = Deployment(tmp_path_factory.mktemp("deployment"), block.ports, [])
        made.follow([secrets])
        for number in (1, 2, 3):
            stack.enter_context(closing(made.start(number, configuration.text)))
        probes = [f"runstate node probe --wait 60 --config n{number}/node.toml" for number in (1, 2, 3)]
        made.follow([Block("sh", "\n".join(probes))])
        made.follow([bootstrap], begin="exec 2>&1\n", machine="n1")
        made.follow([Block("sh", space.text + "export -p | grep ' RUNSTATE_' > env")], begin="exec 2>&1\n")
        yield made


# The commands report their progress on standard error.
AS_OPERATOR = "exec 2>&1; . ./env\n"


@needs_curl
@pytest.mark.timeout(300)
def test_documented_cluster_serves_a_client_without_the_operator_key(deployment: Deployment) -> None:
    deployment.follow([Block("sh", "unset RUNSTATE_OPERATOR_KEY; runstate usage")], AS_OPERATOR)


@needs_curl
@pytest.mark.timeout(300)
def test_security_commands_succeed_and_the_node_reloads_its_certificates(deployment: Deployment) -> None:
    deployment.follow([block for block in blocks(SECURITY) if block.note is None], AS_OPERATOR)
    deployment.copy_secrets("n1")
    n1 = deployment.nodes[0]
    messages = re.findall(r"`(reloaded the [^`]+)`", SECURITY.read_text(encoding="utf-8"))
    assert len(messages) == 2
    eventually(lambda: all(message in n1.output() for message in messages), within_seconds=60, what=n1.log_tail)


@needs_curl
@pytest.mark.timeout(300)
def test_commands_for_rotating_a_ca_succeed(deployment: Deployment) -> None:
    deployment.follow([block for block in blocks(REFERENCE) if block.note == RUNS_HERE])
    for bundle in ("both.pem", "both-https.pem"):
        assert (deployment.folder / bundle).read_text().count("BEGIN CERTIFICATE") == 2


def test_other_deployment_commands_succeed(tmp_path: Path) -> None:
    commands = [block for title, found in SECTIONS.items() if title != BUILT for block in found if block.note is None]
    run(commands, reader({}, "default"), tmp_path)


@pytest.mark.parametrize("page", [DEPLOYING, SECURITY], ids=lambda page: page.name)
def test_every_block_is_run_or_marked(page: Path) -> None:
    assert not re.search(r"^ +```", page.read_text(encoding="utf-8"), re.MULTILINE), "indented blocks are not extracted"
    for block in blocks(page):
        if block.note is None:
            assert block.language == "sh", block
        elif block.note.startswith("runs: by "):
            assert page.name in (pages.ROOT / block.note.removeprefix("runs: by ")).read_text(), block
        elif block.note.startswith("runs: in "):
            assert block.text in (pages.ROOT / block.note.removeprefix("runs: in ")).read_text(), block
        else:
            assert block.note.startswith("not run: "), block
