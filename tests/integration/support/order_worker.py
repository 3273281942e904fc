"""A worker for rolling upgrades, which both the last release and this build can run.

Its arguments are its name and a ledger, to which each step that runs appends a line. The worker named `old` also sends
an order to each queue ten times a second, and approves the earlier ones, until the file `closed` exists. It then writes
the ID of each order's job there, and those that still wait.
"""

import itertools
import json
import sys
import threading
import time
from pathlib import Path

import runstate

QUEUES = ("agent", "durable")
WAITING = 20  # orders that lack their approval: the first of each queue, and the newest


def define_queues(rs, handler=None):
    return {"agent": rs.agent("agent", handler), "durable": rs.queue("durable", handler, durable=True)}


def produce(queues, closed):
    sent, waiting = {}, []
    for number in itertools.count():
        for name, queue in queues.items():
            waiting.append(job := queue.send(f"{name}-{number}"))
            sent[f"{name}-{number}"] = job.id
        while len(waiting) > WAITING:
            waiting.pop(len(queues)).send("approval", "early")
        if closed.exists():
            closed.write_text(json.dumps({"sent": sent, "waiting": [job.id for job in waiting]}))
            return
        time.sleep(0.1)


def main(name, ledger):
    @runstate.step
    def act(order, action):
        with ledger.open("a") as file:
            print(order, action, name, file=file)
        return name

    def handle(order):
        return [act(order, "charge"), runstate.receive("approval"), act(order, "ship")]

    rs = runstate.Runstate(run="shop")
    queues = define_queues(rs, handle)
    if name == "old":
        threading.Thread(target=produce, args=(queues, ledger.with_name("closed")), daemon=True).start()
    rs.serve(queues=list(queues.values()))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
