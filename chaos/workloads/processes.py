"""Start, kill and replace the SDK worker processes of a chaos run."""

import random
import signal
import sys
from pathlib import Path
from types import TracebackType

from chaos.harness.builds import tree_environ
from chaos.harness.cluster import Space
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from chaos.history import Observation, read_history
from chaos.workloads import node_worker
from chaos.workloads.worker import history_path

EXIT_TIMEOUT_SECONDS = 60.0  # a worker first finishes its current rounds


class WorkerProcesses:
    """A fixed number of worker processes. As a context manager, it kills them on exit."""

    def __init__(
        self,
        space: Space,
        folder: Path,
        resource_address: str,
        *,
        size: int,
        seed: str,
        with_node: bool,
    ) -> None:
        """Start `size` Python workers and, if `with_node` is true, one Node worker."""
        folder.mkdir(parents=True)
        self._space = space
        self.folder = folder
        self._arguments = (str(folder), resource_address, seed)
        self._rng = random.Random(seed)
        self._names: list[str] = []
        self.programs = [self._start(in_node=False) for _ in range(size)]
        if with_node:
            self.programs.append(self._start(in_node=True))

    def __enter__(self) -> WorkerProcesses:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for program in self.programs:
            program.close()

    def _start(self, *, in_node: bool) -> Program:
        name = f"{node_worker.NAME_PREFIX if in_node else 'w'}{len(self._names) + 1}"
        self._names.append(name)
        if in_node:
            command = node_worker.command(name, history_path(self.folder, name))
        else:
            command = [sys.executable, "-m", "chaos.workloads", name, *self._arguments]
        return Program(name, command, self.folder / f"{name}.log", environ={**tree_environ(), **self._space.environ()})

    def wait_started(self) -> None:
        """Wait until each worker has recorded something. On a slow machine, early faults would otherwise miss them."""
        paths = [history_path(self.folder, program.name) for program in self.programs]
        eventually(
            lambda: all(path.exists() and path.stat().st_size for path in paths),
            what=lambda: "\n".join(["the workers' first rounds", *(each.log_tail() for each in self.programs)]),
        )

    def pick(self) -> Program:
        """Return a random worker, and assert that it has not crashed."""
        picked = self._rng.choice(self.programs)
        assert picked.alive, picked.log_tail()
        return picked

    def replace(self, program: Program) -> None:
        """Kill a worker with SIGKILL and start a new one in the same language."""
        program.kill()
        self.programs[self.programs.index(program)] = self._start(in_node=node_worker.is_node(program.name))

    def finish(self) -> list[str]:
        """Stop the workers gracefully, and return the log tail of each one that failed."""
        for program in self.programs:
            program.resume()
            program.send(signal.SIGTERM)
        return [program.log_tail() for program in self.programs if program.wait(EXIT_TIMEOUT_SECONDS) != 0]

    def facts(self) -> list[Observation]:
        """Return the observations of all workers, including killed ones."""
        paths = [history_path(self.folder, name) for name in self._names]
        return [fact for path in paths if path.exists() for fact in read_history(path)]
