"""Run the example service of sdk/examples/service on a temporary cluster.

It uses a mock provider, unless OPENAI_API_KEY is set. `make service` runs this module, and tests/ops/test_service.py
injects faults into the same deployment.
"""

import argparse
import os
import shlex
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from chaos.harness.builds import ROOT, tree_environ
from chaos.harness.local_cluster import LocalCluster, local_cluster
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from chaos.testbed.agent_provider import DemoProvider
from chaos.testbed.background_loop import HOST
from chaos.testbed.llm_provider import Provider

_START_SECONDS = 60
_PROVIDER_VARIABLES = ("OPENAI_API_KEY", "OPENAI_BASE_URL")


class Service:
    """The processes of the example, which log to `directory`."""

    wrapper: Sequence[str] = ()  # a module of this tree that runs each process's module, and its first arguments

    def __init__(
        self,
        environment: Mapping[str, str],
        directory: Path,
        provider: Provider,
        port: int,
        cleanup: ExitStack,
        tree: Path = ROOT,
        examples: Path | None = None,
    ) -> None:
        """`environment` connects an SDK to the cluster.

        The SDK comes from `tree`, and so does the package `service` unless the directory `examples` holds another.
        """
        self.environment = environment
        self.directory = directory
        self.logs: set[Path] = set()
        self._examples = examples or tree / "sdk/examples"
        self.url = f"http://{HOST}:{port}"
        self._port = port
        self._cleanup = cleanup
        self.environ = {
            **tree_environ(),
            **{name: value for name, value in environment.items() if name != "RUNSTATE_OPERATOR_KEY"},
            "PYTHONPATH": os.pathsep.join([str(tree / "sdk"), str(tree)]),
            "RUNSTATE_RUN": "research-service",
            "OPENAI_BASE_URL": f"{provider.url}/v1",
            "OPENAI_API_KEY": "mock",
            "SERVICE_DATABASE": str(self.directory / "service.db"),
            "PYTHONUNBUFFERED": "1",
        }

    def start_worker(self, name: str, examples: Path | None = None) -> Program:
        """Start a worker. `examples` is a directory that holds another version of the package `service`."""
        return self._start(name, "service.jobs", examples=examples)

    def start_web(self, name: str = "web") -> Program:
        """Start the front end, and wait until it accepts connections."""
        address = (f"--host={HOST}", f"--port={self._port}")
        web = self._start(name, "uvicorn", "service.web:app", *address, "--timeout-graceful-shutdown=2")
        eventually(lambda: "Uvicorn running" in web.output() or not web.alive, within_seconds=_START_SECONDS, what=name)
        if not web.alive:
            raise RuntimeError(f"the front end failed to start:\n{web.log_tail()}")
        return web

    def _start(self, name: str, *arguments: str, examples: Path | None = None) -> Program:
        command, log = [sys.executable, "-m", *self.wrapper, *arguments], self.directory / f"{name}.log"
        program = Program(name, command, log, environ=self.environ, directory=examples or self._examples, group=True)
        self._cleanup.callback(program.close)
        self.logs.add(log)
        return program


@contextmanager
def service(
    provider: Provider, port: int, examples: Path | None = None, nodes: int = 3
) -> Iterator[tuple[LocalCluster, Service]]:
    """Start the provider and a cluster. On exit, stop them and all processes of the service."""
    with provider, local_cluster(nodes) as cluster, ExitStack() as cleanup:
        yield cluster, Service(cluster.environment, cluster.data.parent, provider, port, cleanup, examples=examples)


def _choose_provider(running: Service) -> str:
    """Give the processes the user's own provider if a key is set. Return a description of the one that they use."""
    if not os.environ.get("OPENAI_API_KEY"):
        return "a mock, which knows only about tides. To use a real one, set OPENAI_API_KEY."
    del running.environ["OPENAI_BASE_URL"]
    running.environ |= {name: os.environ[name] for name in _PROVIDER_VARIABLES if os.environ.get(name)}
    return f"{os.environ.get('OPENAI_BASE_URL') or 'OpenAI'}, with your OPENAI_API_KEY. Its calls cost money."


def _supervise(cluster: LocalCluster, running: Service) -> None:
    """Start the processes, and restart each one that exits, as systemd or Kubernetes would."""
    provider = _choose_provider(running)
    starters: dict[str, Callable[[str], Program]] = {
        "worker-1": running.start_worker,
        "worker-2": running.start_worker,
        "web": running.start_web,
    }
    programs = {name: start(name) for name, start in starters.items()}
    print(f"Service:    {running.url}")
    print(f"Provider:   {provider}")
    print(f"Console:    {cluster.nodes[0].url}/console, with the key {cluster.api_key}")
    variables = shlex.quote(str(cluster.data / "env"))
    programs_directory = shlex.quote(str(Path(sys.executable).parent))
    print(f'Commands:   set -a; . {variables}; set +a; export PATH={programs_directory}:"$PATH"')
    print(f"Logs:       {running.directory}")
    print("Processes: ", *(f"{name} {one.pid}," for name, one in programs.items()), f"leader {cluster.leader_pid()}")
    print("A process that you kill is restarted. Ctrl-C stops everything and deletes the data.", flush=True)
    while True:
        time.sleep(1)
        for name, program in programs.items():
            if not program.alive:
                programs[name] = starters[name](name)
                print(f"{name} exited with status {program.status}, and is now {programs[name].pid}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m chaos.testbed.service", description=__doc__)
    parser.add_argument("--port", type=int, default=8000, help="the port of the front end (default: 8000)")
    port = parser.parse_args().port
    try:
        socket.create_server((HOST, port)).close()
    except OSError as error:
        sys.exit(f"cannot listen on port {port}: {error.strerror}. Choose another, as in `make service PORT=8001`.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), service(DemoProvider(), port) as (cluster, running):
        _supervise(cluster, running)


if __name__ == "__main__":
    main()
