"""Read the intervals during which workers definitely held units, to check limits on the worker side.

After acquiring, a worker prints {"hold": ID, "units": count, "asked": time before the request, "took": time after the
response}. Later it prints {"hold": ID, "gave": time before the release}, with "spent" if it keeps some units
permanently. Times are nanoseconds of the machine's monotonic clock, which all processes share.
"""

from collections.abc import Iterable

from chaos.harness.concurrency import Hold
from tests.clients.program import ClientProgram

LEASE_NS = 5_000_000_000  # the lease of any units that a worker in these tests does not release


def holds(program: ClientProgram, lease_ns: int = LEASE_NS) -> list[Hold]:
    """Return a worker's holding intervals. A crashed worker's last one lasts a full lease from its request."""
    took = {line["hold"]: line for line in program.seen() if "took" in line}
    gave = {line["hold"]: line for line in program.seen() if "gave" in line}
    return [
        Hold(
            line["took"],
            gave[number]["gave"] if number in gave else line["asked"] + lease_ns,
            line["units"],
            gave.get(number, {}).get("spent", 0),
        )
        for number, line in took.items()
    ]


def all_holds(programs: Iterable[ClientProgram], lease_ns: int = LEASE_NS) -> list[Hold]:
    return [hold for program in programs for hold in holds(program, lease_ns)]
