"""The workers of a run: processes with our client, which are killed and paused like nodes, and replaced."""

import random
import signal
import sys
from pathlib import Path
from types import TracebackType

from chaos.harness.builds import tree_environ
from chaos.harness.cluster import Space
from chaos.harness.processes import Program
from chaos.history import Fact, read_diary
from chaos.workloads.worker import diary_of

ENDS_SECONDS = 60.0  # a round that has begun comes to its end first


class Crew:
    """So many workers at a time. A context manager: leaving it ends them."""

    def __init__(self, space: Space, folder: Path, guard_address: str, *, size: int, seed: str) -> None:
        folder.mkdir(parents=True)
        self._space = space
        self._folder = folder
        self._arguments = (str(folder), guard_address, seed)
        self._dice = random.Random(seed)
        self._names: list[str] = []
        self.programs = [self._start() for _ in range(size)]

    def __enter__(self) -> "Crew":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for program in self.programs:
            program.close()

    def _start(self) -> Program:
        name = f"w{len(self._names) + 1}"
        self._names.append(name)
        return Program(
            name,
            [sys.executable, "-m", "chaos.workloads", name, *self._arguments],
            self._folder / f"{name}.log",
            environ={**tree_environ(), **self._space.environ()},
        )

    def pick(self) -> Program:
        """One that lives, as all must that nobody killed."""
        picked = self._dice.choice(self.programs)
        assert picked.alive, picked.last_words()
        return picked

    def replace(self, program: Program) -> None:
        """SIGKILL, and another one in its place."""
        program.kill()
        self.programs[self.programs.index(program)] = self._start()

    def finish(self) -> list[str]:
        """Have all end what they began. Returns what went wrong with that."""
        for program in self.programs:
            program.resume()
            program.send(signal.SIGTERM)
        return [program.last_words() for program in self.programs if program.wait(ENDS_SECONDS) != 0]

    def facts(self) -> list[Fact]:
        """What all have seen, also those that are dead."""
        diaries = [diary_of(self._folder, name) for name in self._names]
        return [fact for diary in diaries if diary.exists() for fact in read_diary(diary)]
