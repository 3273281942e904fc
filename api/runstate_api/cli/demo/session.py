"""Isolate the demo from the user's clusters, and remove its processes and files however it ends.

Only SIGKILL leaves the temporary directory behind. The kernel still kills the nodes and workers in that case.
"""

import asyncio
import os
import random
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from runstate_api.cli.core.errors import EXIT_FAILED, CommandError
from runstate_api.cli.demo.checks import Evidence, run_checks
from runstate_api.cli.demo.display import Display
from runstate_api.cli.demo.processes import Processes
from runstate_api.cli.demo.scenario import POLL_SECONDS, run_scenario
from runstate_api.cli.demo.workload import NODES
from runstate_api.cli.local.directory import LocalCluster, free_block

# Above the default ports of `runstate up`, and below the ports that the kernel assigns to outgoing connections.
# A random start keeps two demos that begin at the same time apart.
_FIRST_PORTS = range(10_000, 16_000, 10)


def run_demo() -> int:
    """Run the demo, print its report and return the exit status. Raises CommandError if the demo cannot finish."""
    display = Display(sys.stdout)
    with _deferred_signals() as signals, _isolated_environment(), _temporary_cluster() as local:
        evidence = asyncio.run(_supervise(local, display, signals))
    if evidence is None:
        raise CommandError(f"the demo was interrupted by {signals[0].name} and has cleaned up", 128 + signals[0])
    display.step("Stopped all processes and removed the temporary directory")
    checks = run_checks(evidence)
    display.report(checks)
    return 0 if all(check.passed for check in checks) else EXIT_FAILED


async def _supervise(local: LocalCluster, display: Display, signals: list[signal.Signals]) -> Evidence | None:
    """Run the scenario until it ends, a process fails or a signal arrives. Returns None after a signal."""
    processes = Processes()
    scenario = asyncio.create_task(run_scenario(local, processes, display))
    try:
        while not (scenario.done() or signals or processes.failures):
            await asyncio.wait([scenario], timeout=POLL_SECONDS)
        # Ctrl-C also reaches the child processes, so a signal takes precedence over their exits.
        if signals:
            return None
        if processes.failures:
            raise CommandError(f"the demo stopped because a process failed: {processes.failures[0]}")
        return scenario.result()
    finally:
        scenario.cancel()
        await asyncio.gather(scenario, return_exceptions=True)
        await processes.close()
        display.clear_progress()


@contextmanager
def _deferred_signals() -> Iterator[list[signal.Signals]]:
    """Collect termination signals in a list, so that none of them can interrupt the cleanup."""
    received: list[signal.Signals] = []
    previous = {
        number: signal.signal(number, lambda caught, frame: received.append(signal.Signals(caught)))
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    }
    try:
        yield received
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@contextmanager
def _isolated_environment() -> Iterator[None]:
    """Hide the user's RUNSTATE_* variables from this process and its children."""

    def remove_variables() -> dict[str, str]:
        return {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("RUNSTATE_")}

    saved = remove_variables()
    try:
        yield
    finally:
        remove_variables()
        os.environ.update(saved)


@contextmanager
def _temporary_cluster() -> Iterator[LocalCluster]:
    """Configure a cluster on free ports in a temporary directory, and delete the directory afterwards."""
    port = free_block(random.choice(_FIRST_PORTS), NODES)
    if port is None:
        raise CommandError(f"failed to start the demo: it needs {2 * NODES} consecutive free ports on 127.0.0.1")
    try:
        directory = tempfile.TemporaryDirectory(prefix="runstate-demo-")
    except OSError as error:
        raise CommandError(
            f"failed to create the demo's temporary directory: {error.strerror}. Set TMPDIR to a writable directory."
        ) from None
    with directory, closing(LocalCluster(Path(directory.name), NODES, port)) as local:
        local.write_node_files()
        yield local
