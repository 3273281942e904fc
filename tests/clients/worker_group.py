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
    """The programs of one test. A context manager: leaving it ends those that still run."""

    def __init__(self, space: Space, directory: Path, mortal: int | None = None, **environ: str) -> None:
        """mortal: the exit status of those that may die by themselves. environ: more variables for all of them."""
        self.programs: list[ClientProgram] = []
        self._space = space
        self._directory = directory
        self._mortal = mortal
        self._environ = environ
        self._killed: list[ClientProgram] = []
        self._known: list[Node] = []
        self._stack = ExitStack()

    def __enter__(self) -> "WorkerGroup":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stack.close()

    def start(
        self, version: str, script: str, node: Node, *arguments: object, survives: bool = True, **environ: str
    ) -> ClientProgram:
        """One more program, that knows this node alone. survives: the node does. environ: more variables for it."""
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
        if survives:
            self._known.append(node)
        self.programs.append(self._stack.enter_context(program))
        return program

    @property
    def living(self) -> list[ClientProgram]:
        """Those that were not killed, and have not died as they may."""
        return [
            program
            for program in self.programs
            if program not in self._killed and (self._mortal is None or program.program.status != self._mortal)
        ]

    def kill(self, program: ClientProgram) -> None:
        """SIGKILL."""
        self._killed.append(program)
        program.program.kill()

    def forget(self, program: ClientProgram) -> None:
        """Let it end as it will."""
        self._killed.append(program)

    def last_words(self) -> str:
        return "\n".join(program.program.log_tail() for program in self.living)

    def count(self, fact: str) -> int:
        """How often the fact was said, by all of them."""
        return sum(fact in line for program in self.programs for line in program.seen())

    def until(self, condition: Callable[[], Any], within_seconds: float = PROGRESS_SECONDS) -> None:
        """Wait for a condition, while all that live go on or have ended well."""

        def look() -> bool:
            for program in self.living:
                assert program.program.status in (None, 0), program.program.log_tail()
            return bool(condition())

        eventually(look, within_seconds=within_seconds, what=self.last_words)

    def more(self, measure: Callable[[], int], number: int, within_seconds: float = PROGRESS_SECONDS) -> None:
        """Wait until what is counted has grown by so many."""
        wanted = measure() + number
        self.until(lambda: measure() >= wanted, within_seconds)

    def over_a_leaders_death(self, measure: Callable[[], int], number: int) -> None:
        """Work goes on before a leader that no program knows is killed, while it is dead, and once it is back."""
        cluster = self._space.cluster
        (leader,) = [node for node in cluster.nodes if node not in self._known]
        self.more(measure, number)
        # On a busy machine another one may lead by now.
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
        """SIGTERM to all that live, then each must end by itself and with success."""
        for program in self.living:
            program.program.send(signal.SIGTERM)
        for program in self.living:
            assert program.program.wait(PROGRESS_SECONDS) == 0, program.program.log_tail()
