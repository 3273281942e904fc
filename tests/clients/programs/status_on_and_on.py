"""0.3.0: print a run's status until the run ends, then once more. The argument is the run's deadline."""

import json
import sys
import time
from datetime import UTC, datetime

import runstate

client = runstate.run(sys.argv[1], deadline=sys.argv[2] if sys.argv[2:] else None)
client.run_id()


def look() -> str:
    status = client.status()
    now = datetime.now(UTC)
    told = {
        "run": [status.run.id == client.run_id(), status.run.name, status.run.state, status.run.deadline is not None],
        "workers": sorted([row.worker, row.holding, row.lease_expires_at > now] for row in status.workers),
        "waiting": [[row.kind, row.name, row.units] for row in status.waiting],
    }
    print(json.dumps({"status": told}))
    return status.run.state


while look() == "running":
    time.sleep(0.1)
print(json.dumps({"done": True}))
