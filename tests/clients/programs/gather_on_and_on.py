"""0.3.0: call `gather` repeatedly until SIGTERM. Any error is fatal."""

import json
import signal
import sys

import runstate

name, prefix = sys.argv[1], sys.argv[2]
queue = runstate.queue(name)
asked_to_end = []
signal.signal(signal.SIGTERM, lambda *_: asked_to_end.append(True))

number = 0
while not asked_to_end:
    jobs = [{"number": f"{prefix}-{number}-{place}", "ms": 10 + 20 * place} for place in range(5)]
    for need, count in ((1, 1), (3, 3), ("all", 5)):
        found = queue.gather(jobs, need=need, accept=None if need == "all" else lambda result, job: True)
        assert len(found) == count, found
        assert {result["number"] for result in found} <= {job["number"] for job in jobs}
        print(json.dumps({"gathered": number, "need": need}))
    number += 1
print(json.dumps({"over": True}))
