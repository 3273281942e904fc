"""Run all benchmarks and print each result next to its target (`make bench`, `make bench-peers`).

    python -m ops.bench [--peers etcd,postgres,redis] [--parts claims,tasks,…] [--seconds 5] [--json FILE]

The nodes, the load and the other systems share one machine's cores and disk. The results are therefore conservative,
and comparable only within one run. Each part runs in its own process with a timeout. A part that fails or hangs is
reported in the table and does not affect the others.
"""

import argparse
import contextlib
import importlib
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec
import psutil

from ops.bench import machine
from ops.bench.cluster import BUILD
from ops.bench.figures import Figure, Given, Run, report
from ops.bench.peers.programs import PEERS, missing

# Each part's timeout in seconds, in table order. A full run takes about ten minutes and at most MOST_SECONDS. Parts for
# which no time is left are reported as such.
PARTS = {
    "claims": 400.0,
    "tasks": 300.0,
    "applying": 90.0,
    "growth": 240.0,
    "failover": 180.0,
    "finished": 240.0,
    "waiting": 90.0,
    "renewals": 90.0,
    "client": 120.0,
}
MOST_SECONDS = 720.0
_ENDING_SECONDS = 30.0


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="ops.bench", description="Benchmark a cluster on this machine.")
    parser.add_argument(
        "--peers", type=_names, default=[], help=f"comma-separated systems to compare with: {','.join(PEERS)}"
    )
    parser.add_argument(
        "--parts", type=_names, default=list(PARTS), help=f"comma-separated parts to run: {','.join(PARTS)}"
    )
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each of a result's three windows")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to this file")
    parser.add_argument("--part", choices=PARTS, help=argparse.SUPPRESS)  # run one part in this process
    given = parser.parse_args(arguments)
    for name in set(given.parts) - set(PARTS) | set(given.peers) - set(PEERS):
        parser.error(f"there is no {name!r}")
    if given.part:
        module = importlib.import_module(f"ops.bench.parts.{given.part}")
        found: list[Figure] = module.figures(Given(given.seconds, given.peers))
        given.json.write_bytes(msgspec.json.encode(found))
        return 0
    run = _run(given.parts, given.peers, given.seconds)
    print(report(run))
    if not run.figures:
        return 1
    if given.json:
        run.write(given.json)
    return 0


def _run(parts: Sequence[str], peers: Sequence[str], seconds: float) -> Run:
    figures: list[Figure] = []
    troubles = {peer: why for peer in peers if (why := missing(peer))}
    about, began = machine.describe(BUILD), time.monotonic()
    longer = max(seconds / 5.0, 1.0)  # longer windows need longer timeouts
    for part in parts:
        passed = time.monotonic() - began
        print(f"{part} (after {passed:.0f} s)", file=sys.stderr)
        within = min(PARTS[part] * longer, MOST_SECONDS * longer - passed)
        try:
            figures += _measured(part, [peer for peer in peers if peer not in troubles], seconds, within)
        except (subprocess.SubprocessError, OSError) as why:
            troubles[part] = str(why)
    return Run({**about, "tookSeconds": round(time.monotonic() - began)}, figures, troubles)


def _measured(part: str, peers: Sequence[str], seconds: float, within: float) -> list[Figure]:
    """Run a part in a subprocess, and stop its children afterwards. Raises SubprocessError."""
    if within <= 0:
        raise subprocess.SubprocessError("there was no time left")
    with tempfile.TemporaryDirectory(prefix="bench-", dir=BUILD) as folder:
        file = Path(folder) / "figures.json"
        command = [sys.executable, "-m", "ops.bench", "--part", part, "--json", str(file), "--seconds", str(seconds)]
        # Use a new session. Otherwise the part would get SIGINT from the terminal, and again from us during cleanup.
        process = subprocess.Popen([*command, "--peers", ",".join(peers)], start_new_session=True)
        try:
            status = process.wait(within)
        except subprocess.TimeoutExpired:
            _end(process)
            raise subprocess.SubprocessError(f"not done within {within:.0f} s") from None
        except BaseException:
            _end(process)
            raise
        if status != 0:
            raise subprocess.SubprocessError(f"it ended with {status}")
        return msgspec.json.decode(file.read_bytes(), type=list[Figure])


def _end(process: "subprocess.Popen[bytes]") -> None:
    """Send SIGINT so that the part cleans up. If it does not exit, kill its process group."""
    process.send_signal(signal.SIGINT)
    try:
        process.wait(_ENDING_SECONDS)
    except subprocess.TimeoutExpired:
        started = psutil.Process(process.pid).children(recursive=True)
        process.kill()
        process.wait()
        for one in started:
            with contextlib.suppress(psutil.NoSuchProcess):
                one.kill()


def _names(text: str) -> list[str]:
    return [name for name in text.split(",") if name]


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        sys.exit(main())
    sys.exit(130)
