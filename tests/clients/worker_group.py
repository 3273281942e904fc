"""A group of released-client programs that work in one space while nodes and workers are killed."""

import signal
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any

from chaos.harness.cluster import Node, Space
from chaos.harness.waiting import eventually
from tests.clients.program import ClientProgram

PROGRESS_SECONDS = 90.0


class WorkerGroup:
    """The programs of one test. Leaving the `with` block stops those that are still running."""

    def __init__(self, space: Space, directory: Path, **environ: str) -> None:
        """`environ` adds variables for all programs."""
        self.programs: list[ClientProgram] = []
        self._space = space
        self._directory = directory
        self._environ = environ
        self._killed: list[ClientProgram] = []
        self._known: list[Node] = []
        self._stack = ExitStack()

    def __enter__(self) -> WorkerGroup:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stack.close()

    def start(self, version: str, script: str, node: Node, *arguments: object, **environ: str) -> ClientProgram:
        """Start a program that uses only this node, with additional variables from `environ`."""
        name = f"{len(self.programs)}-{Path(script).stem}-at-{node.id}"
        program = ClientProgram(
            version,
            script,
            self._space,
            node,
            self._directory,
            *arguments,
            name=name,
            **self._environ,
            **environ,
        )
        self._known.append(node)
        self.programs.append(self._stack.enter_context(program))
        return program

    @property
    def living(self) -> list[ClientProgram]:
        """The programs that have not been killed."""
        return [program for program in self.programs if program not in self._killed]

    def kill(self, program: ClientProgram) -> None:
        """Kill a program with SIGKILL."""
        self._killed.append(program)
        program.program.kill()

    def forget(self, program: ClientProgram) -> None:
        """Stop checking how a program exits."""
        self._killed.append(program)

    def last_words(self) -> str:
        return "\n".join(program.program.log_tail() for program in self.living)

    def count(self, fact: str) -> int:
        """Count how often all programs together have printed this field."""
        return sum(fact in line for program in self.programs for line in program.seen())

    def until(self, condition: Callable[[], Any], within_seconds: float = PROGRESS_SECONDS) -> None:
        """Wait for a condition, and fail if a living program exits with an error."""

        def look() -> bool:
            for program in self.living:
                assert program.program.status in (None, 0), program.program.log_tail()
            return bool(condition())

        eventually(look, within_seconds=within_seconds, what=self.last_words)

    def more(self, measure: Callable[[], int], number: int, within_seconds: float = PROGRESS_SECONDS) -> None:
        """Wait until a count has increased by the given amount."""
        wanted = measure() + number
        self.until(lambda: measure() >= wanted, within_seconds)

    def until_changed(self, read: Callable[[], object]) -> None:
        """Wait until a value differs from its current one, for example a lease's expiry after a renewal."""
        before = read()
        self.until(lambda: read() != before)

    def over_a_leaders_death(self, measure: Callable[[], int], number: int) -> None:
        """Check for progress before, during and after the crash of a leader that no program is configured with."""
        cluster = self._space.cluster
        (leader,) = [node for node in cluster.nodes if node not in self._known]
        self.more(measure, number)
        # On a busy machine, the leader may have changed by now.
        self.until(
            lambda: (
                cluster.leader() is leader
                or not leader.operator_call("POST", "/cluster/transfer", {"nodeId": leader.id})
            )
        )
        leader.program.kill()
        self.more(measure, number)
        cluster.restart([leader])
        self.more(measure, number)

    def terminate(self) -> None:
        """Send SIGTERM to all living programs and check that each exits successfully."""
        for program in self.living:
            program.program.send(signal.SIGTERM)
        for program in self.living:
            assert program.program.wait(PROGRESS_SECONDS) == 0, program.program.log_tail()
