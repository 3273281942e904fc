"""Start a system's servers and programs, with a mock provider."""

import os
import re
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from chaos.harness.builds import SOURCE_ROOTS
from chaos.harness.local_cluster import local_cluster
from chaos.harness.scratch import scratch_directory
from chaos.testbed.llm_provider import Behavior, Provider
from chaos.testbed.llm_provider.replies import Json
from ops.bench.batch import programs
from ops.bench.batch.environments import Peer
from ops.bench.batch.programs import work
from ops.bench.jobs.processes import Program, start_command
from ops.bench.peers.postgres import postgres_server


class RowProvider(Provider):
    """Starts each reply with its row's tag. `calls` counts the requests by that tag and by the agent's stage."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = Counter[tuple[str, bool, bool]]()

    def behavior_for(self, body: Json, behavior: Behavior) -> Behavior:
        text = str(body["messages"])
        if (tag := re.search(r"ROW-\w+-\d+", text)) is None:
            raise ValueError("the request names no row")  # as when Curator probes for rate limits
        self.calls[tag[0], work.PRODUCT in text, work.GRADE in text] += 1
        return replace(behavior, text=f"{tag[0]} {'The customer wants a resolution. ' * 6}", output_tokens=60)


@dataclass(frozen=True)
class System:
    """A system's running servers, and how its programs start. One without a server has no worker either."""

    name: str
    python: Path
    provider: RowProvider
    environment: Mapping[str, str]
    server_pids: Sequence[int]
    arguments: Sequence[str] = ()

    @contextmanager
    def programs(self) -> Iterator[list[Program]]:
        """Yield the worker, if there is one, and then the caller. Both get SIGKILL on exit."""
        with ExitStack() as stack:
            started = []
            for role in ("worker", "caller") if self.server_pids else ("caller",):
                command = [str(self.python), "-m", f"{programs.__name__}.with_{self.name}", role, *self.arguments]
                started.append(stack.enter_context(start_command(f"{self.name}'s {role}", command, self.environment)))
                started[-1].read()
            yield started


@contextmanager
def start_system(side: Path | Peer) -> Iterator[System]:
    """Start another system, or runstate with the server and the SDK of a checkout."""
    with RowProvider() as provider, scratch_directory("batch") as home, ExitStack() as stack:
        variables = {"HOME": str(home), "OPENAI_API_KEY": "mock", "OPENAI_BASE_URL": f"{provider.url}/v1"}
        if isinstance(side, Path):
            paths = {"PYTHONPATH": os.pathsep.join(str(side / root) for root in ("sdk", *SOURCE_ROOTS))}
            cluster = stack.enter_context(local_cluster(1, environ=paths))
            variables |= paths | cluster.environment
            yield System("runstate", Path(sys.executable), provider, variables, cluster.pids())
            return
        system = System(side.name, side.folder / "bin/python", provider, variables | side.environment(), [])
        if side.name == "dbos":
            postgres = stack.enter_context(postgres_server())
            system = replace(system, server_pids=postgres.pids, arguments=[postgres.url])
        yield system
