"""Extract the examples from a Markdown page, run them unchanged and compare their output.

A Python block is a program. If its first line names a file, the other blocks can use it under that name. A program that
serves a queue is started first and must exit by itself. An `sh` block holds commands. A `text` block is the expected
output of the preceding block, with `…` for parts that vary. A comment before a block says where else it is tested, or
why it cannot run:

    <!-- runs: in sdk/README.md -->
    <!-- not run: needs three machines -->
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from chaos.harness.builds import NO_PUBLIC_CAS
from chaos.harness.processes import Program

_PARTS = re.compile(
    r"^(?:#+ (?P<title>[^\n]+)"
    r"|(?:<!-- (?P<note>(?:not run|runs): [^\n]+) -->\n)?```(?P<language>[^\n]*)\n(?P<text>.*?)^```)$",
    re.MULTILINE | re.DOTALL,
)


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
        named = re.match(r"# (\w+\.py)\n", self.text)
        return named[1] if named else "program.py"

    @property
    def serves(self) -> bool:
        return self.language == "python" and "runstate.serve()" in self.text


def sections(text: str) -> Iterator[tuple[str, list[Block]]]:
    """Return each heading with the blocks below it."""
    title, blocks = "", list[Block]()
    for part in _PARTS.finditer(text):
        if part["title"]:
            yield title, blocks
            title, blocks = part["title"], []
        elif part["language"] == "text":
            blocks[-1].printed = part["text"]
        elif not part["language"].startswith("{"):  # skip the site generator's directives
            blocks.append(Block(part["language"], part["text"], note=part["note"]))
    yield title, blocks


def run(blocks: Sequence[Block], environ: Mapping[str, str], folder: Path, begin: str = "") -> None:
    """Run the blocks in order, in one directory. `begin` gives setup commands that all others depend on."""
    serving: list[Program] = []
    try:
        for block in blocks:
            if block.language == "python":
                (folder / block.file).write_text(block.text)
                command = [sys.executable, "-W", "error", block.file]
            else:
                command = ["bash", "-euo", "pipefail", "-c", begin + block.text]
            if block.serves:
                serving.append(Program(block.file, command, folder / "log", environ=environ, directory=folder))
                continue
            done = subprocess.run(command, env=environ, cwd=folder, capture_output=True, text=True, check=False)
            assert (done.returncode, done.stderr) == (0, ""), f"{block.text}\n{done.stdout}{done.stderr}"
            if block.printed is not None:
                pattern = re.escape(block.printed.strip()).replace("…", ".+")
                assert re.fullmatch(pattern, done.stdout.strip()), f"{block.text}\nprints\n{done.stdout}"
        for program in serving:
            assert program.wait(30) == 0, program.log_tail()
    finally:
        for program in serving:
            program.close()


def reader(environ: Mapping[str, str], run_name: str) -> dict[str, str]:
    """Return the environment of a reader of the manual: this installation's commands and a run."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    return {**os.environ, **NO_PUBLIC_CAS, **environ, "PATH": path, "RUNSTATE_RUN": run_name}
