"""Workers long-poll real nodes for messages. Each message goes to one worker, and waiting writes no log entries."""

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from threading import Lock
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.committed_log import Replay, committed_log
from chaos.harness.http import OpenConnection, Reply
from chaos.harness.waiting import eventually
from tests.integration.serving.test_idle import waiting

pytestmark = pytest.mark.slow

WAIT_MS = 25_000
ME = {"holder": "h", "holderSession": "s", "leaseSeconds": 600}


class Box:
    """A queue and a run."""

    def __init__(self, space: Space) -> None:
        self.space = space
        self.nodes = space.cluster.nodes
        self.run = space.do(self.nodes[0], "PUT", "/runs/work", {})["id"]
        self.id = space.do(self.nodes[0], "POST", "/mailboxes", {"name": "work"})["id"]
        self.path = f"/mailboxes/{self.id}/recv"
        self.asked = {**ME, "scopeId": self.run, "waitMs": WAIT_MS}

    def receive(self, node: Node, **options: Any) -> Reply:
        return self.space.call(node, "POST", self.path, self.asked, within_seconds=WAIT_MS / 1000 + 10, **options)

    def park(self, pool: ThreadPoolExecutor, node: Node, **options: Any) -> Future[Reply]:
        """Start another long poll on the node."""
        before = waiting(node)
        asked = pool.submit(self.receive, node, **options)

        def waits() -> bool:
            assert not asked.done(), asked.result()
            return waiting(node) == before + 1

        eventually(waits, within_seconds=10, what=f"one more waits at {node.id}")
        return asked

    def send(self, node: Node, payload: int) -> None:
        self.space.do(node, "POST", f"/mailboxes/{self.id}/messages", {"scopeId": self.run, "payload": payload})

    def cancel(self, node: Node) -> None:
        self.space.do(node, "POST", f"/scopes/{self.run}/cancel", {})


class Workers:
    """Threads that each receive from one node until they get an error response."""

    def __init__(self, box: Box, each: int) -> None:
        self.got: list[tuple[str, Reply]] = []
        self._lock = Lock()
        self._box = box
        self._threads = ThreadPoolExecutor(each * len(box.nodes))
        self._ended = [self._threads.submit(self._work, node) for node in box.nodes for _ in range(each)]

    def _work(self, node: Node) -> Reply:
        while (reply := self._box.receive(node)).status in (200, 204):
            if reply.status == 200:
                with self._lock:
                    self.got.append((node.id, reply))
        return reply

    def ended(self) -> list[Reply]:
        """Return each thread's last response."""
        answers = [ended.result(10) for ended in self._ended]
        self._threads.shutdown()
        return answers


@contextmanager
def pooled() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(32) as pool:
        yield pool


def receives(cluster: Cluster) -> Counter[int]:
    """Count the receives in the log by outcome status. The nodes must be stopped."""
    replay = Replay(committed_log(cluster))
    return Counter(one.status for one in replay.operations.values() if one.name == "messages.receive")


def payload(reply: Reply) -> Any:
    assert reply.status == 200, reply
    return reply.body["message"]["payload"]


def test_each_message_goes_to_one_worker_and_costs_few_entries(cluster: Cluster, space: Space) -> None:
    box, messages = Box(space), 20
    workers = Workers(box, each=5)

    def all_wait() -> bool:
        return [waiting(node) for node in cluster.nodes] == [5, 5, 5]

    for number in range(messages):
        eventually(all_wait, within_seconds=10, what="all wait")
        box.send(cluster.nodes[number % 3], number)
        eventually(
            lambda number=number: len(workers.got) == number + 1,
            within_seconds=5,
            what=lambda: f"each gets to somebody: {workers.got[-1:]}",
        )
    eventually(all_wait, within_seconds=10, what="all wait")
    assert [payload(reply) for _, reply in workers.got] == list(range(messages))
    box.cancel(cluster.nodes[0])
    assert {reply.code for reply in workers.ended()} == {"SCOPE_CANCELLED"}
    cluster.stop()
    found = receives(cluster)
    assert found.keys() <= {200, 204}, found
    assert found[200] == messages
    assert found[204] <= messages * (len(cluster.nodes) - 1), "at most one empty receive per other node"


def test_delivers_in_arrival_order_and_skips_disconnected_worker(cluster: Cluster, space: Space) -> None:
    box = Box(space)
    node, other = cluster.followers()
    with pooled() as pool:
        first = [box.park(pool, node) for _ in range(3)]
        gone = OpenConnection(node.url, space.key)
        gone.send("POST", space.path(box.path), box.asked)
        eventually(lambda: waiting(node) == 4, within_seconds=10, what="the one who will go waits")
        last = [box.park(pool, node) for _ in range(2)]
        gone.close()
        eventually(lambda: waiting(node) == 5, within_seconds=10, what="it waits no more")
        for number, asked in enumerate(first + last):
            box.send(other, number)
            reply = asked.result(5)
            assert payload(reply) == number
            assert reply.body["message"]["attempt"] == 1
    cluster.stop()
    assert receives(cluster) == {200: 5}, "no empty receives without waiters on other nodes"


def test_receive_survives_failover_and_retry_replays_its_delivery(cluster: Cluster, space: Space) -> None:
    box = Box(space)
    leader = cluster.leader()
    first, second = cluster.followers()
    with pooled() as pool:
        parked = [box.park(pool, node, idempotency_key=node.id) for node in (first, second)]
        leader.program.kill()
        leader = cluster.leader()
        assert not any(asked.done() for asked in parked)
        for number in range(2):
            box.send(leader, number)
        answers = [asked.result(5) for asked in parked]
    assert sorted(map(payload, answers)) == [0, 1]
    repeat = box.receive(second, idempotency_key=first.id)
    assert (repeat.body, repeat.replayed) == (answers[0].body, True)


def test_node_shutdown_and_run_cancellation_end_long_polls(cluster: Cluster, space: Space) -> None:
    box = Box(space)
    stopping, *others = cluster.nodes
    with pooled() as pool:
        parked = {node.id: [box.park(pool, node) for _ in range(4)] for node in cluster.nodes}
        assert stopping.program.terminate() == 0
        assert {asked.result(5).status for asked in parked.pop(stopping.id)} == {204}
        assert not any(asked.done() for waits in parked.values() for asked in waits)
        cluster.leader()
        box.cancel(others[0])
        ended = [asked.result(5) for waits in parked.values() for asked in waits]
    assert {reply.code for reply in ended} == {"SCOPE_CANCELLED"}
    cluster.stop()
    assert not receives(cluster)
