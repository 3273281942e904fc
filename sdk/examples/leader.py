"""Processes elect one leader at a time, and use fencing to protect an external database.

    runstate up                      # in one shell; paste its export lines into the others
    python sdk/examples/leader.py    # in two or more other shells at once

The owner of the claim is the leader, and writes three lines to a SQLite ledger per term. A leader that is paused for
longer than its lease may still try to write when it resumes, and the cluster cannot prevent that. Each write therefore
carries the claim's generation, which increases with every new owner in the run. The database rejects a generation
lower than the highest it has seen.

To see this, pause the leader with `kill -STOP`, wait until another process writes, and resume it with `kill -CONT`.
If no other process writes, the leader was paused in a transaction and holds the SQLite lock: resume it and try again.
"""

import os
import sqlite3
import tempfile
import time
from pathlib import Path

import runstate

LINES = 24
ME = f"process {os.getpid()}"


class Deposed(Exception):
    """A newer leader has written to the ledger."""


def open_ledger(path: Path) -> sqlite3.Connection:
    ledger = sqlite3.connect(path, timeout=30)
    with ledger:
        ledger.execute("CREATE TABLE IF NOT EXISTS leader (one PRIMARY KEY, fence)")
        ledger.execute("CREATE TABLE IF NOT EXISTS lines (number INTEGER PRIMARY KEY, fence, writer)")
        ledger.execute("INSERT OR IGNORE INTO leader VALUES (1, 0)")
    return ledger


def write(ledger: sqlite3.Connection, fence: int) -> int:
    """Check the generation and append a line in one transaction. Return the line number."""
    with ledger:
        if ledger.execute("UPDATE leader SET fence = ? WHERE fence <= ?", [fence, fence]).rowcount == 0:
            raise Deposed(f"term {fence} is over")
        ledger.execute("INSERT INTO lines (fence, writer) VALUES (?, ?)", [fence, ME])
        (number,) = ledger.execute("SELECT max(number) FROM lines").fetchone()
        return int(number)


def main() -> None:
    rs, number = runstate.Runstate(), 0
    leadership = rs.scope(rs.run_id()).claim("leader")
    ledger = open_ledger(Path(tempfile.gettempdir(), f"ledger-{rs.run_id()}.db"))
    while number < LINES:
        try:
            with leadership.acquire(wait=True, lease_seconds=3) as lease:
                for _ in range(3):
                    time.sleep(0.1)  # simulated work
                    number = write(ledger, fence=lease.generation)
                    print(f"line {number}: {ME} is the leader, term {lease.generation}", flush=True)
        except (Deposed, runstate.LeaseLostError) as error:
            print(f"{ME} lost leadership: {error}", flush=True)
    ledger.close()


if __name__ == "__main__":
    main()
