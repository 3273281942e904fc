"""0.1.1, 0.2.0: consume a queue with the blocking client until the final message arrives."""

import json
import os
import sys

from runstate import Runstate

name, scope_id = sys.argv[1], sys.argv[2]


def say(**facts: object) -> None:
    os.write(1, (json.dumps(facts) + "\n").encode())


with Runstate() as client:
    box = client.scope(scope_id).mailbox(name)
    stop = client.new_event()

    def handle(what: dict, delivery: object) -> None:
        say(began=what["number"], attempt=delivery.attempt, by=os.getpid())
        if delivery.attempt < what.get("good", 1):
            raise ValueError("bad")
        if what["number"] == "the end":
            stop.set()

    say(serves=True)
    box.consume(handle, concurrency=2, stop_event=stop)
say(served=True)
