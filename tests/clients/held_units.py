"""Read the intervals during which workers definitely held units, to check limits on the worker side.

After acquiring, a worker prints {"hold": ID, "units": count, "asked": time before the request, "took": time after the
response}. Later it prints {"hold": ID, "gave": time before the release}, with "spent" if it keeps some units
permanently. Times are nanoseconds of the machine's monotonic clock, which all processes share.
"""

from collections.abc import Iterable

from chaos.harness.concurrency import Hold
from tests.clients.program import ClientProgram

LEASE_NS = 5_000_000_000  # of every hold that a worker of these tests does not give back


def holds(program: ClientProgram, lease_ns: int = LEASE_NS) -> list[Hold]:
    """What a worker held. One that died held its last units on until its lease ran out, not before it asked + that."""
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
