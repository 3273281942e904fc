"""0.3.0: run new `once` keys, each of which waits for a job, until SIGTERM. Any error is fatal."""

import json
import signal
import sys

import runstate

queue = runstate.queue(sys.argv[1])
asked_to_end = []
signal.signal(signal.SIGTERM, lambda *_: asked_to_end.append(True))


@runstate.once
def work(number: int) -> int:
    print(json.dumps({"executes": number}))
    return queue({"number": number, "ms": 50})["number"]


number = 0
while not asked_to_end:
    assert work(number) == number
    assert work(number) == number
    print(json.dumps({"done": number}))
    number += 1
