"""Write a task's history with plain requests, as a durable worker would."""

import base64
import json
import secrets
import zlib

BATCH = 64
PART_CHARACTERS = 60_000


def encode_body(body):
    return base64.b64encode(zlib.compress(json.dumps(body).encode())).decode()


class DurableJob:
    """A task in its own queue. `do(method, path, body)` makes an API call that must succeed."""

    def __init__(self, do, label="ticket-17", shown_as=None, **fields):
        self.do = do
        self.last = 0
        run, queue = do("PUT", "/runs/support", {}), do("PUT", f"/mailboxes/by-name/{label}", {})
        self._where = {"scopeId": run["id"], "mailboxId": queue["id"]}
        task = {"taskKey": label, "label": shown_as or label, "input": "Refund?"}
        self.id = do("POST", "/tasks", self._where | fields | task)["taskId"]

    def start(self, holder="worker-1"):
        who = {"holder": holder, "holderSession": holder, "leaseSeconds": 3600, "historyFormat": 1}
        self._work = self.do("POST", "/tasks/admit", self._where | who)
        self._pieces = 0
        return self

    def settle(self, how, **body):
        return self.do("POST", f"/messages/{self._work['messageId']}/{how}", {"token": self._work["token"], **body})

    def decline(self):
        """Let the build `new` decline the job, which the build `3f2a` has begun."""
        self.append("step")
        self.settle("nack", retry=False, error="DivergedError", decline={"build": "new", "recordedBy": ["3f2a"]})
        return self

    def add_hook(self):
        """Give the queue a failure hook that undoes steps."""
        self._queue = self.do("PATCH", f"/mailboxes/{self._where['mailboxId']}", {"onFailure": "UNDO"})["name"]
        return self

    def start_hook(self):
        """Return the delivery of the hook's job, after this job has ended."""
        run = self.do("PUT", "/runs/runstate.hooks", {})
        queue = self.do("PUT", f"/mailboxes/by-name/{self._queue}.on_failure", {})
        who = {"holder": "hooks", "holderSession": "hooks", "waitMs": 30_000}
        return self.do("POST", "/tasks/admit", {"scopeId": run["id"], "mailboxId": queue["id"], **who})

    def append(self, kind, count=1, **fields):
        """Append `count` equal records, and return the number of the last."""
        records = [{"number": self.last + 1 + i, "kind": kind, "body": "secret", **fields} for i in range(count)]
        for first in range(0, count, BATCH):
            self.settle("steps", format=1, records=records[first : first + BATCH])
        self.last += count
        return self.last

    def record(self, kind, body, **fields):
        """Append a body as the SDKs encode it, in parts if it is long, and return the number of its first record."""
        text = encode_body(body)
        first, *parts = (text[at : at + PART_CHARACTERS] for at in range(0, len(text), PART_CHARACTERS))
        number = self.append(kind, body=first, **fields)
        for part in parts:
            self.append("part", body=part)
        return number

    def step(self, name, outcome, **start):
        number = self.record("step", start, name=name)
        self.record("outcome", outcome, ends=number, failed="error" in outcome)
        return number

    def model(self, cost="0.0004", **fields):
        usage = {"durationMs": 1250, "inputTokens": 1200, "outputTokens": 80, "cost": cost}
        return self.append("model", **{"name": "gpt-4o", **usage, **fields})

    def pay(self, cost="0.0004", **fields):
        """Charge a model call to the job, as a meter does."""
        self.do("PUT", "/budgets/by-name/openai", {"currency": "USD", "scale": 2, "limitMinor": "500"})
        call = {"scopeId": self._where["scopeId"], "holder": "w", "holderSession": "w", "taskId": self.id}
        requirements = {"budgets": [{"name": "openai", "reserve": cost}]}
        hold = self.do("POST", "/holds", call | {"model": "gpt-4o", "requirements": requirements})
        self.do("POST", f"/holds/{hold['holdId']}/settle", {"token": hold["token"], **fields})

    def write(self, *pieces):
        """Append pieces to the job's stream."""
        stream = {"first": self._pieces + 1, "pieces": pieces}
        write = {"messageId": self._work["messageId"], "token": self._work["token"], "stream": stream}
        assert self.do("POST", "/streams/append", {"writes": [write]})["outcomes"] == ["written"]
        self._pieces += len(pieces)

    def discard(self, *numbers):
        self.settle("steps", format=1, discard=numbers)

    def fail(self):
        self.settle("nack", retry=False, error="ValueError: no such order")

    def send(self, topic, data=None):
        self.do("POST", f"/tasks/{self.id}/send", {"topic": topic, "data": data})

    def messages(self):
        """The messages with their data, which needs the admin permission."""
        return self.do("GET", f"/tasks/{self.id}/steps?bodies=true")["messages"]

    def ask(self, question, **fields):
        """Append a question, and return its ID."""
        id_ = f"qst_{secrets.token_hex(16)}"
        self.record("wait", {}, name=id_, question=question, **fields)
        return id_
