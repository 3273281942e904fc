"""Every agent needs a report on every company, but each company is researched only once.

    runstate up                              # in one shell; paste its export lines into the others
    python sdk/examples/research_swarm.py    # in two or more other shells at once

The first caller does the work. Concurrent callers in any process wait and get the same report. If you kill an agent,
another takes over its unfinished work when the lease expires.
Results are stored in the run. To start again, use a new run: put `RUNSTATE_RUN=second` before the command.
"""

import os
import random
import time
from typing import Any

import runstate

COMPANIES = ["acme", "globex", "hooli", "initech", "soylent", "stark", "tyrell", "umbrella", "wayne", "wonka"]
ME = f"agent {os.getpid()}"


@runstate.once
def research(company: str) -> dict[str, Any]:
    """Simulate slow, expensive work whose result all agents share."""
    time.sleep(random.uniform(0.2, 0.6))
    return {"employees": random.randrange(10, 10_000), "found_by": ME}


def main() -> None:
    mine = 0
    for company in random.sample(COMPANIES, len(COMPANIES)):
        report = research(company)
        mine += report["found_by"] == ME
        print(f"{company:10} {report['employees']:5} employees, found by {report['found_by']}", flush=True)
    print(f"{ME} researched {mine} of {len(COMPANIES)} companies and has all the reports")


if __name__ == "__main__":
    main()
