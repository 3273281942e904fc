"""The node and worker processes of the demo. Each is tied to the demo's process, and dies if the demo is killed."""

import asyncio
import os
import sys
from collections.abc import Iterable
from pathlib import Path

from runstate_api.cli.demo.records import SUFFIX
from runstate_api.cli.local.supervisor import Program, Supervisor
from runstate_api.cli.local.up import STOP_SECONDS


def worker_program(name: str, directory: Path) -> Program:
    """Return the command for a worker that keeps its records and its log in `directory`."""
    # -P keeps the user's working directory out of the import path.
    command = (sys.executable, "-P", "-m", str(__package__), str(os.getpid()), str(directory / f"{name}{SUFFIX}"))
    return Program(name, command, directory / f"{name}.log")


class Processes:
    """Child processes by name. Each has its own supervisor, so that one can be killed without being restarted.

    failures: the supervisors' reports of processes that exited or hung unexpectedly.
    """

    def __init__(self) -> None:
        self.failures: list[str] = []
        self._supervisors: dict[str, Supervisor] = {}

    def start(self, program: Program) -> None:
        supervisor = self._supervisors[program.name] = Supervisor([program], self.failures.append)
        supervisor.start()

    def kill(self, name: str) -> None:
        """Send SIGKILL to a process."""
        self._supervisors[name].kill()

    async def stop(self, names: Iterable[str]) -> None:
        """Send SIGTERM to these processes, and wait until they have exited."""
        await asyncio.gather(*(self._supervisors[name].stop(STOP_SECONDS) for name in names))

    async def close(self) -> None:
        """Kill all processes, and wait until they have exited. Their data is about to be deleted."""
        for name in self._supervisors:
            self.kill(name)
        await self.stop(self._supervisors)
