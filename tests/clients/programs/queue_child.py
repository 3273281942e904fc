"""0.3.0: send jobs from a child run and its parent, and stop the child run while a job is running."""

import json
import os
import sys
import time

import runstate

name, may_end = sys.argv[1], sys.argv[2]
child = runstate.child("below")
in_child, in_parent = child.queue(name), runstate.queue(name)
seen = {}

seen["below"] = in_child({"number": "below"})["number"]
running = in_child.send({"number": "running", "until": [may_end]})
pending = in_child.send({"number": "pending", "until": [may_end]})
print(json.dumps({"sent": [running.id, pending.id], "child": child.run_id()}))
while not os.path.exists(may_end + ".stop"):
    time.sleep(0.02)
child.stop()
for job, what in ((running, "running"), (pending, "pending")):
    try:
        seen[what] = job.result()
    except runstate.RunstateError as error:
        seen[what] = type(error).__name__
print(json.dumps({"stopped": True}))
seen["above"] = in_parent({"number": "above"})["number"]
print(json.dumps(seen))
