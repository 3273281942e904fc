"""0.3.0: print the errors for a job that is too large, is cancelled, misses its deadline, times out or loses its run.

The program uses HTTP directly for operations that the client lacks.
"""

import json
import os
import threading
from datetime import UTC, datetime, timedelta
from urllib.request import Request, urlopen

import runstate

SPACE = f"{os.environ['RUNSTATE_BASE_URL']}/v1/spaces/{os.environ['RUNSTATE_SPACE_ID']}"
seen = {}
queue = runstate.queue("ends/ü", key=lambda job: str(job)[:99])


def ends(what: str, action: object) -> None:
    try:
        seen[what] = action()
    except runstate.TaskFailedError as error:
        seen[what] = [str(error).replace(error.job_id, "JOB"), error.reason]
    except runstate.RunstateError as error:
        seen[what] = type(error).__name__


def call(path: str, body: dict | None = None) -> dict:
    headers = {"Authorization": f"Bearer {os.environ['RUNSTATE_API_KEY']}", "Content-Type": "application/json"}
    with urlopen(Request(SPACE + path, None if body is None else json.dumps(body).encode(), headers)) as response:
        return json.load(response)


ends("too large", lambda: queue.send("x" * 65_535).id)
fits = queue.send(7)
ends("too long", lambda: fits.result(timeout=0.3))
ends("unchanged", lambda: queue.send(7).id == fits.id)
call(f"/tasks/{fits.id}/cancel", {"reason": "nobody wants it ✗"})
ends("cancelled", fits.result)
late = queue.send(8)
call(f"/tasks/{late.id}/cancel", {})
ends("cancelled without a word", late.result)
(box,) = [row["id"] for row in call("/mailboxes")["mailboxes"] if row["name"] == "ends/ü"]
deadline = (datetime.now(UTC) + timedelta(seconds=1)).isoformat()
body = {"scopeId": runstate.run_id(), "mailboxId": box, "taskKey": "ends/ü:9", "input": 9, "deadline": deadline}
call("/tasks", body)
ends("expired", lambda: queue(9))
print(json.dumps({"waits": True}))
stopper = threading.Timer(0.5, runstate.stop)
stopper.start()
ends("stopped", lambda: queue(10))
stopper.join()
ends("after it", lambda: queue.send(11).id)
print(json.dumps(seen))
