"""Start load generator processes and collect their records."""

import signal
import sys
from pathlib import Path
from types import TracebackType

from chaos.harness.builds import ROOT, tree_environ
from chaos.harness.cluster import Space
from chaos.harness.fork_server import fork_server_for
from chaos.harness.load.pacer import BURST_SIGNAL
from chaos.harness.load.record import Request, read_records
from chaos.harness.load.work import CLIENTS
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually

# A node may hold an in-flight request for 8 s, and the client may then retry it.
_EXIT_TIMEOUT_SECONDS = 50.0


class Load:
    """Load generators that work in one run until `finish`. As a context manager, it kills them on exit."""

    def __init__(
        self,
        space: Space,
        directory: Path,
        *,
        processes: int = 1,
        pause_ms: float = 5.0,
        idle_ms: float = 1000.0,
        seed: str = "1",
        clients: str = CLIENTS,
    ) -> None:
        """`idle_ms` is a client's mean additional pause outside `wait_for_more`; 0 keeps the full rate.

        `clients` gives the number of clients of each kind in one process.
        """
        self.space = space
        leader = space.cluster.leader()
        self.scope_id: str = space.do(leader, "PUT", "/runs/load", {})["id"]
        directory.mkdir(parents=True, exist_ok=True)
        self._paths = [directory / f"c{number}.jsonl" for number in range(processes)]
        self._read = [0] * processes  # bytes of each file counted so far
        self._successes = 0
        options = ["--pause-ms", str(pause_ms), "--idle-ms", str(idle_ms), "--seed", seed, "--clients", clients]
        first = space.cluster.nodes[0]
        fork_server = first.fork_server if first.tree == ROOT else fork_server_for(first.id)  # the load is this build's
        self.programs = [
            Program(
                path.stem,
                [sys.executable, "-m", "chaos.harness.load", path.stem, self.scope_id, str(path), *options],
                directory / f"{path.stem}.log",
                environ={**tree_environ(), **space.environ()},
                fork_server=fork_server,
            )
            for path in self._paths
        ]
        space.cluster.programs += self.programs

    def __enter__(self) -> "Load":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for program in self.programs:
            program.close()

    def requests(self) -> list[Request]:
        """Return the requests recorded so far, ordered by end time."""
        return sorted((one for path in self._paths for one in read_records(path)), key=lambda one: one.ended_ns)

    def successes(self) -> int:
        """Return the number of successful requests so far."""
        for place, path in enumerate(self._paths):
            if path.exists():
                with path.open("rb") as file:
                    file.seek(self._read[place])
                    lines, newline, _ = file.read().rpartition(b"\n")
                self._successes += lines.count(b'"status":20')
                self._read[place] += len(lines + newline)
        return self._successes

    def wait_for_more(self, requests: int, within_seconds: float = 40.0) -> None:
        """Run at full rate until this many more requests succeed, and a little longer for the next fault."""
        wanted = self.successes() + requests
        eventually(
            lambda: self._burst() and self.successes() >= wanted,
            within_seconds=within_seconds,
            what=lambda: f"{wanted} successful requests; got {self.successes()}",
        )

    def finish(self) -> list[Request]:
        """Stop the load gracefully and return the records. Raises AssertionError if a generator failed."""
        for program in self.programs:
            program.send(signal.SIGTERM)
            program.send(BURST_SIGNAL)
        for program in self.programs:
            assert program.wait(_EXIT_TIMEOUT_SECONDS) == 0, program.log_tail()
        return self.requests()

    def _burst(self) -> bool:
        for program in self.programs:
            assert program.alive, program.log_tail()
            program.send(BURST_SIGNAL)
        return True
