"""Give a job the records that a worker of an earlier release would have stored, through the HTTP API."""

import base64
import json
import zlib
from collections import Counter

from runstate._core.identity.keys import hash_args, work_key
from runstate._core.runtime.loop import run_sync


class OldHistory:
    """The history of a scene's job, which no worker has started. A record's number is its position, from 1."""

    def __init__(self, scene, first_format):
        self._scene = scene
        self._format = first_format
        self._records = []
        self._calls = Counter()
        self._facts = {"job": scene.job.id} if first_format >= 2 else {}
        if first_format >= 3:
            self._facts["firstFormat"] = first_format
        if first_format >= 4:
            self._facts["agent"] = True

    def _add(self, kind, body, **fields):
        text = base64.b64encode(zlib.compress(json.dumps(body).encode())).decode()
        self._records.append({"number": len(self._records) + 1, "kind": kind, "body": text, **fields})
        return len(self._records)

    def _start(self, kind, name, identity, parent=None, **body):
        key = hash_args([kind, identity])
        self._calls[parent, key] += 1
        body |= {"key": f"{key}#{self._calls[parent, key]}", "own": True, **self._facts}
        return self._add(kind, body, name=name, parent=parent)

    def start_step(self, name, parent=None, **arguments):
        """Add an unfinished step, and return its number."""
        return self._start("step", name, work_key(name, [arguments]), parent)

    def step(self, name, result, **arguments):
        self._add("outcome", {"value": json.dumps(result)}, name=name, ends=self.start_step(name, **arguments))

    def send(self, queue, input):
        """Send a job, add the step that has done so, and return the job's handle."""
        job = queue.send(input)
        name = f"send:{queue.name}"
        start = self._start("step", name, hash_args([name, queue.task(input)["taskKey"]]))
        self._add("outcome", {"value": json.dumps([job.id, job._queue_id])}, name=name, ends=start)
        return job

    def wait(self, topic):
        self._start("wait", topic, topic, until=None)

    def ending(self, job, **fields):
        """Add the note on a job that has ended."""
        task = self._request("GET", f"/tasks/{job.id}")
        self._add("note", {"child": job.id, "task": task, "seenBy": self._scene.job.id, **fields})

    def timeout(self, job):
        self._add("note", {"timeouts": {job.id: [1, 1]}, "open": {}, "ordered": False})

    def open(self, job, gave_up_after=0):
        """Add the note that the handler has gone on beside its wait for a job."""
        self._add("note", {"timeouts": {}, "open": {job.id: gave_up_after}, "ordered": False})

    def store(self):
        """Take the job, append the records, and postpone it for no time."""
        task = self._request("GET", f"/tasks/{self._scene.job.id}")
        worker = {"holder": "old worker", "holderSession": "old session", "historyFormat": self._format}
        queue = {"scopeId": task["scopeId"], "mailboxId": task["mailboxId"]}
        delivery = self._request("POST", "/tasks/admit", queue | worker)
        path = f"/messages/{delivery['messageId']}"
        proof = {"token": delivery["token"]}
        self._request("POST", f"{path}/steps", {**proof, "format": self._format, "records": self._records})
        self._request("POST", f"{path}/postpone", {**proof, "delayMs": 0})

    def _request(self, method, path, body=None):
        return run_sync(self._scene.job._space.request(method, path, body)).body
