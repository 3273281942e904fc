"""`runstate up -- COMMAND`: run a command on the directory's cluster, and start that cluster if it is not running.

Several commands can use one cluster, so it must outlive the one that started it. Each holds a shared lock on the
directory. The cluster runs under a `runstate up --on-demand` of its own, which stops once it gets that lock
exclusively. So it also stops after a SIGKILL of the last command.
"""

import asyncio
import fcntl
import itertools
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

from runstate_api.cli.client.env_file import API_KEY, ENDPOINTS, NAME, OPERATOR_KEY, SPACE_ID, read_environment_file
from runstate_api.cli.client.proxy import PROXY
from runstate_api.cli.client.tls import trust
from runstate_api.cli.core.errors import EXIT_FAILED, EXIT_USAGE, CommandError
from runstate_api.cli.core.messages import report
from runstate_api.cli.core.process import exit_status, holding_signals, run_command
from runstate_api.cli.local.directory import opening
from runstate_api.cli.local.provisioning import is_valid_key

POLL_SECONDS = 0.5
PATIENT_TRIES = 10

_WITHHELD = (OPERATOR_KEY, PROXY)  # a proxy could not reach the loopback interface


def run_on_cluster(command: list[str], directory: Path, flags: Sequence[str]) -> int:
    """Run a command, and return its exit status. `flags` are those of the `up` that starts the cluster."""
    with _lock_on(directory) as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)  # waits for a cluster that is stopping
        up: subprocess.Popen[bytes] | None = None
        try:
            for tries in itertools.count():
                if values := _running_cluster(directory):
                    break
                if tries == PATIENT_TRIES:
                    report(f"waiting for the `runstate up` in {directory} to be ready; if it already is, restart it")
                if up is not None and up.poll() is None:
                    time.sleep(POLL_SECONDS)
                elif not _is_ready(up := _start(flags)) and (status := up.wait()):  # with 0, another one is starting
                    return status if status > 0 else EXIT_FAILED  # it has said why
            _check_flags(flags, values[ENDPOINTS].split(","))
            environment = {name: value for name, value in (os.environ | values).items() if name not in _WITHHELD}
            with holding_signals():
                code = run_command(command, environment)
        finally:
            if up is not None and _is_unused(lock):
                up.terminate()
                up.wait()
    return exit_status(code)


def _check_flags(flags: Sequence[str], urls: Sequence[str]) -> None:
    """Raise CommandError if the cluster was already running, and is not what the flags ask for."""
    first = urlsplit(urls[0])
    actual = {"--nodes": str(len(urls)), "--port": str(first.port)}
    differs = any(actual.get(flag, value) != value for flag, value in itertools.pairwise(flags))
    if differs or ("--https" in flags and first.scheme != "https"):
        raise CommandError(
            f"the cluster is already running at {', '.join(urls)}; stop it, or omit --nodes, --port and --https",
            EXIT_USAGE,
        )


def _start(flags: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start the cluster in a session of its own, so that Ctrl-C does not stop it before the command has ended."""
    line = [sys.executable, "-P", "-m", "runstate_api.cli", "up", "--on-demand", *flags]
    return subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True)


def _is_ready(up: subprocess.Popen[bytes]) -> bool:
    assert up.stdout is not None
    with up.stdout:
        return bool(up.stdout.readline())


async def stop_when_unused(directory: Path, stop: asyncio.Event) -> None:
    """Set `stop` once no command uses the cluster, and keep new ones waiting until this process exits."""
    lock = os.open(directory, os.O_RDONLY)
    while not _is_unused(lock):
        await asyncio.sleep(POLL_SECONDS)
    stop.set()


@contextmanager
def _lock_on(directory: Path) -> Iterator[int]:
    with opening(directory):
        lock = os.open(directory, os.O_RDONLY)
    try:
        yield lock
    finally:
        os.close(lock)


def _is_unused(lock: int) -> bool:
    with suppress(BlockingIOError):
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def _running_cluster(directory: Path) -> dict[str, str]:
    """Return the directory's variables if its cluster accepts them, and otherwise {}."""
    with suppress(OSError, KeyError, CommandError):
        values = read_environment_file(directory / NAME)
        trust(values)
        if is_valid_key(tuple(values[ENDPOINTS].split(",")), values[API_KEY], values[SPACE_ID]):
            return values
    return {}
