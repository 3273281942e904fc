"""Extract the examples from a Markdown page, run them unchanged and compare their output.

A `python` or `ts` block is a program. If its first line names a file, the other blocks can use it under that name. A
named program that serves a queue runs in the background and must exit by itself. An `sh` block holds commands. A `text`
block is the expected output of the preceding block, with `…` for parts that vary. If that is a `ts` block directly
below a `python` block, it is the output of both. A comment before a block says where else it is tested, or why it
cannot run. `in` names a tested file that contains the same text, and `by` a test that reads the block from the page:

    <!-- runs: in sdk/README.md -->
    <!-- runs: by tests/frameworks/test_worker_recipes.py -->
    <!-- not run: needs three machines -->
"""

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from chaos.harness import node_sdk
from chaos.harness.builds import NO_PUBLIC_CAS
from chaos.harness.processes import Program
from tests.quiet import assert_quiet, showing_warnings
from tests.typescript.tools import tsc

_PARTS = re.compile(
    r"^(?:#+ (?P<title>[^\n]+)"
    r"|(?:<!-- (?P<note>(?:not run|runs): [^\n]+) -->\n)?```(?P<language>[^\n]*)\n(?P<text>.*?)^```)$",
    re.MULTILINE | re.DOTALL,
)
# The warnings that a page's examples are meant to cause, in either language. Any other fails the page's test.
PAGE_WARNINGS = {"jobs": ["not an HTTPS URL"]}


@dataclass
class Block:
    """A program or a group of commands.

    Attributes:
        printed: The expected output, or None if the page shows none.
        note: Why the block is not run here.
    """

    language: str
    text: str
    printed: str | None = None
    note: str | None = None

    @property
    def file(self) -> str:
        if self._name:
            return self._name
        # TypeScript programs are compiled together, so each needs its own file.
        return f"{hashlib.sha256(self.text.encode()).hexdigest()[:8]}.ts" if self.language == "ts" else "program.py"

    @property
    def serves(self) -> bool:
        return self._name is not None and "runstate.serve(" in self.text

    @property
    def _name(self) -> str | None:
        named = re.match(r"(?:#|//) (\w+\.(?:py|ts))\n", self.text)
        return named[1] if named else None


def sections(text: str) -> Iterator[tuple[str, list[Block]]]:
    """Return each heading with the blocks below it."""
    title, blocks, side_by_side = "", list[Block](), False
    for part in _PARTS.finditer(text):
        if part["title"]:
            yield title, blocks
            title, blocks = part["title"], []
        elif part["language"] == "text":
            for block in blocks[-2:] if side_by_side else blocks[-1:]:
                block.printed = part["text"]
        elif not part["language"].startswith("{"):  # skip the site generator's directives
            adjacent = bool(blocks) and text.endswith(f"{blocks[-1].text}```\n\n", 0, part.start())
            side_by_side = adjacent and (blocks[-1].language, part["language"]) == ("python", "ts")
            blocks.append(Block(part["language"], part["text"], note=part["note"]))
    yield title, blocks


def blocks(path: Path) -> list[Block]:
    """Return all blocks of a page."""
    return [block for _, found in sections(path.read_text(encoding="utf-8")) for block in found]


def can_follow() -> bool:
    """Return whether this machine has the tools that the pages use."""
    if not shutil.which("jq") or not shutil.which("curl"):
        return False
    return "--json" in subprocess.run(["curl", "--help", "all"], capture_output=True, text=True, check=False).stdout


def compile_typescript(folders: Mapping[str, Sequence[Block]], project: Path) -> None:
    """Write each group's `ts` blocks into its folder of `project`, and compile all of them in one strict run of tsc."""
    node_sdk.prepare_project(project)
    for name, blocks in folders.items():
        (project / name).mkdir(parents=True)
        for block in blocks:
            if block.language == "ts":
                (project / name / block.file).write_text(block.text)
    tools = node_sdk.PACKAGE / "node_modules"
    options = {"strict": True, "skipLibCheck": True, "module": "nodenext", "lib": ["ES2023"], "types": ["node"]}
    (project / "tsconfig.json").write_text(
        json.dumps({"compilerOptions": {**options, "typeRoots": [str(tools / "@types")]}})
    )
    tsc(project)


def run(
    blocks: Sequence[Block], environ: Mapping[str, str], folder: Path, begin: str = "", warns: Sequence[str] = ()
) -> None:
    """Run the blocks in order, in one directory. `begin` gives setup commands that all others depend on.

    For `ts` blocks, `folder` must come from `compile_typescript`. `warns` has a pattern for each expected warning.
    """
    environ = showing_warnings(environ)
    serving: list[Program] = []
    try:
        for block in blocks:
            if block.language == "python":
                (folder / block.file).write_text(block.text)
                command = [sys.executable, "-W", "error", block.file]
            elif block.language == "ts":
                command = [shutil.which("node") or "node", str(Path(block.file).with_suffix(".js"))]
            else:
                command = ["bash", "-euo", "pipefail", "-c", begin + block.text]
            if block.serves:
                serving.append(Program(block.file, command, folder / "log", environ=environ, directory=folder))
                continue
            done = subprocess.run(command, env=environ, cwd=folder, capture_output=True, text=True, check=False)
            succeeded = done.returncode == 0 and (not done.stderr or assert_quiet(done.stderr, *warns))
            assert succeeded, f"{block.text}\n{done.stdout}{done.stderr}"
            if block.printed is not None:
                pattern = re.escape(block.printed.strip()).replace("…", ".+")
                assert re.fullmatch(pattern, done.stdout.strip()), f"{block.text}\nprints\n{done.stdout}"
        for program in serving:
            assert program.wait(30) == 0, program.log_tail()
            assert_quiet(program.output(), *warns)
    except BaseException as error:  # including pytest's timeout: a producer waits forever if its worker has crashed
        for program in serving:
            error.add_note(program.log_tail())
        raise
    finally:
        for program in serving:
            program.close()


def reader(environ: Mapping[str, str], run_name: str) -> dict[str, str]:
    """Return the environment of a reader of the manual: this installation's commands and a run."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    inherited = {name: value for name, value in os.environ.items() if name != "FORCE_COLOR"}  # it affects console.log
    return {**inherited, **NO_PUBLIC_CAS, **environ, "PATH": path, "RUNSTATE_RUN": run_name}
