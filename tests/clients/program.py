"""Run a program from `programs/` with one released client, and read its observations."""

import json
import os
import sys
from pathlib import Path
from types import TracebackType
from typing import Any

from chaos.harness.builds import NO_PUBLIC_CAS
from chaos.harness.cluster import Node, Space
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from tests.clients.released import python_path

_PROGRAMS = Path(__file__).with_name("programs")
STARTS_SECONDS = 60.0


class ClientProgram:
    """A process that uses a released client and prints JSON lines. Leaving the `with` block stops it."""

    def __init__(
        self,
        version: str,
        script: str,
        space: Space,
        node: Node,
        directory: Path,
        *arguments: object,
        name: str = "",
        **environ: str,
    ) -> None:
        """Start the program.

        Args:
            version: A released version, or `OURS`.
            node: The only node that the client is configured with.
            environ: Additional environment variables.
        """
        name = name or Path(script).stem
        directory.mkdir(parents=True, exist_ok=True)
        self.program = Program(
            f"{name} with {version}",
            # Exclude site-packages and the script's directory, leaving only the standard library and the client.
            [sys.executable, "-S", "-P", "-u", str(_PROGRAMS / script), *map(str, arguments)],
            directory / f"{name}.log",
            environ={
                "PATH": os.environ["PATH"],
                "PYTHONPATH": python_path(version),
                **NO_PUBLIC_CAS,
                **space.environ(node),
                **environ,
            },
        )
        space.cluster.programs.append(self.program)

    def __enter__(self) -> ClientProgram:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.program.close()

    def seen(self) -> list[dict[str, Any]]:
        """Return the lines printed so far."""
        lines = self.program.output().splitlines(keepends=True)
        return [json.loads(line) for line in lines if line.startswith("{") and line.endswith("}\n")]

    def wait_for(self, fact: str, within_seconds: float = STARTS_SECONDS) -> Any:
        """Wait until the program prints {fact: value}, and return the first such value."""

        def look() -> list[Any]:
            found = [line[fact] for line in self.seen() if fact in line]
            assert found or self.program.status in (None, 0), self.program.log_tail()
            return found

        return eventually(look, within_seconds=within_seconds, what=lambda: f"{fact!r} of {self.program.log_tail()}")[0]

    def finish(self, within_seconds: float = 60.0) -> dict[str, Any]:
        """Wait for the program to exit successfully, and return all fields that it printed."""
        status = self.program.wait(within_seconds)
        assert status == 0, self.program.log_tail()
        return {fact: value for line in self.seen() for fact, value in line.items()}
