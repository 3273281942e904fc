"""0.1.1, 0.2.0: use a run, a claim, its events and a queue through the blocking client."""

import json
import sys

from runstate import Runstate, ScopeCancelledError

client = Runstate(holder="me")
other = Runstate(base_url=sys.argv[1], holder="other")
start = client.events.list(limit=1)["nextCursor"]
scope = client.scopes.create()
lease = scope.claim("k").acquire(lease_seconds=10)
seen = {"generations": [lease.generation], "busy": other.scope(scope.id).claim("k").try_acquire()["kind"]}
lease.release()
seen["ran"] = other.scope(scope.id).claim("k").run(lambda lease: f"by generation {lease.generation}")
types = []
for event in client.watch(cursor=start, scope_id=scope.id, wait_seconds=5):
    types.append(event["type"])
    if len(types) == 5:
        break
seen["types"] = types
client.mailboxes.ensure("blocking")
box, stop, seen["consumed"] = scope.mailbox("blocking"), client.new_event(), []


def handle(data: str, delivery: object) -> None:
    seen["consumed"].append([data, delivery.attempt])
    if delivery.attempt == 1:
        raise ValueError("bad")
    stop.set()


box.send("job")
box.consume(handle, concurrency=2, stop_event=stop)
scope.cancel()
try:
    other.scope(scope.id).claim("k").acquire()
except ScopeCancelledError as error:
    seen["cancelled"] = error.code
print(json.dumps(seen))
