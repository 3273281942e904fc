"""Temporal's development server on loopback: one process that keeps its data in a SQLite file."""

import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

from chaos.harness.ports import HOST, PortBlock
from chaos.harness.scratch import scratch_directory
from ops.bench.peers.programs import program

_READY_SECONDS = 60.0


def temporal_version() -> str:
    """Return the version of the server, which is not that of its command. Raises MissingProgram."""
    output = subprocess.check_output([program("temporal"), "--version"], text=True)
    return str(re.findall(r"Server ([\d.]+)", output)[0])


@contextmanager
def temporal_server() -> Iterator[str]:
    """Start a server, and yield its address. Remove it and its data on exit. Raises MissingProgram."""
    with PortBlock() as block, scratch_directory("temporal") as directory:
        port, temporal, log = block.ports[0], program("temporal"), directory / "log"
        flags = ["--headless", f"--ip={HOST}", f"--port={port}", f"--db-filename={directory}/db"]
        probe = [temporal, "operator", "namespace", "describe", "--namespace=default", f"--address={HOST}:{port}"]
        with (
            log.open("wb") as output,
            subprocess.Popen([temporal, "server", "start-dev", *flags], stdout=output, stderr=output) as process,
        ):
            try:
                deadline = time.monotonic() + _READY_SECONDS
                while subprocess.run(probe, capture_output=True).returncode != 0:
                    if process.poll() is not None or time.monotonic() > deadline:
                        raise RuntimeError(f"Temporal did not start:\n{log.read_text()[-4000:]}")
                    time.sleep(0.1)
                yield f"{HOST}:{port}"
            finally:
                process.kill()
