"""Three nodes with little memory serve five times the requests that they can retain, through failures."""

import re
import sys
from dataclasses import replace
from decimal import Decimal
from itertools import count
from threading import Timer

import pytest

from chaos.harness.cluster import Cluster
from chaos.harness.waiting import eventually

AT_ONCE, JOBS, CUSTOMERS, COST = 40, 15, 4, Decimal("0.0004")
WITHIN_S = 120
TITLE = "x" * 200  # keys stay in memory, so keys of this length fill the nodes with less work than short ones
# Events and log entries take a bounded amount of memory, which would leave such small nodes none for requests.
OPTIONS = {"memory_limit_mib": 144, "log_kept_entries": 100, "election_timeout_ms": [2000, 4000]}
SETTINGS = {"eventCount": 1000, "purgeGraceSeconds": 2}

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc"),
]


def supervise(cluster):
    """Restart the nodes that exited because two states do not fit in their memory. Return whether all are ready."""
    for node in cluster.nodes:
        if not node.alive and "restart the node to finish installing it" in node.program.output():
            node.start()
    return all(node.ready for node in cluster.nodes)


class Service:
    """Serves requests in batches. Each is a run with its jobs and a charge, and every call can be repeated."""

    def __init__(self, space):
        self.space, self.served, self._turns = space, 0, count()
        self.root = self.call("PUT", "/runs/service", {})["id"]
        self.queue = self.call("PUT", "/mailboxes/by-name/jobs", {})["id"]
        budget = {"currency": "USD", "scale": 2, "limitMinor": "100", "perRun": True}
        self.budget = self.call("PUT", "/budgets/by-name/llm", budget)["id"]

    def call(self, method, path, body=None):
        def attempt():
            nodes = self.space.cluster.nodes
            if not all(node.alive for node in nodes):
                supervise(self.space.cluster)
            reply = self.space.call(nodes[next(self._turns) % len(nodes)], method, path, body)
            results = reply.body["results"] if path == "/batch" and reply.status == 200 else []
            failed = [one for one in results if one["status"] >= 300]
            assert all(one["status"] == 503 for one in failed), failed[0]
            return replace(reply, status=503) if failed else reply

        reply = self.space.retry_while_unavailable(attempt, WITHIN_S)
        assert reply.status < 300, reply
        return reply.body or {}

    def batch(self, calls):
        operations = [{"method": "POST", "path": path, "body": body} for path, body in calls]
        return [one["body"] for one in self.call("POST", "/batch", {"operations": operations})["results"]]

    def serve(self):
        requests = [
            {"parentId": self.root, "key": str(number), "tags": {"customer": str(number % CUSTOMERS)}}
            for number in range(self.served, self.served + AT_ONCE)
        ]
        runs = [run["id"] for run in self.batch(("/scopes", request) for request in requests)]
        jobs = {run: [{"taskKey": f"{run}/{job}/{TITLE}", "input": job} for job in range(JOBS)] for run in runs}
        self.batch(
            ("/tasks/submit-many", {"scopeId": run, "mailboxId": self.queue, "tasks": jobs[run]}) for run in runs
        )
        worker = {"scopeId": self.root, "mailboxId": self.queue, "holder": "w", "holderSession": "w", "maxTasks": 64}
        while tasks := self.call("POST", "/tasks/admit-many", worker).get("tasks"):
            done = [{"messageId": one["messageId"], "token": one["token"], "result": {"payload": 1}} for one in tasks]
            while done:
                del done[: len(self.call("POST", "/messages/complete-many", {"messages": done})["messages"])]
        charge = {"holder": "w", "amount": str(COST)}
        self.batch((f"/budgets/{self.budget}/charge", {"scopeId": run, "workKey": run, **charge}) for run in runs)
        self.batch((f"/scopes/{run}/complete", {}) for run in runs)
        self.served += AT_ONCE

    def serve_until(self, requests):
        while self.served < requests:
            self.serve()


def test_small_nodes_purge_instead_of_rejecting_work(tmp_path):
    with Cluster(tmp_path / "cluster", options=OPTIONS) as cluster:
        space = cluster.start().space()
        cluster.space("quiet")  # its retention must not hide the other's in the metric
        assert cluster.leader().operator_call("PATCH", f"/spaces/{space.id}", {"settings": SETTINGS}).status == 200
        service = Service(space)
        unfinished = service.call("POST", "/scopes", {"parentId": service.root, "key": "awaits approval"})["id"]
        while service.call("GET", "/ops/storage")["retentionShortenedBy"] is None:
            service.serve()
        fit = service.served
        assert fit >= 500

        service.serve_until(2 * fit)
        leader = cluster.leader()
        Timer(0.1, leader.program.kill).start()
        service.serve_until(3 * fit)
        leader.start()
        service.serve_until(4 * fit)
        eventually(lambda: supervise(cluster), within_seconds=WITHIN_S, what=leader.program.log_tail)
        for node in cluster.nodes:
            node.program.kill()
        for node in cluster.nodes:
            node.start()
        service.serve_until(5 * fit)

        by_customer = service.call("GET", "/spending?by=tag&tag=customer")["spending"]
        assert [Decimal(row["amount"]) for row in by_customer] == [COST * service.served / CUSTOMERS] * CUSTOMERS
        assert service.call("GET", f"/scopes/{unfinished}")["effective"] == "ACTIVE"
        storage = service.call("GET", "/ops/storage")
        assert storage["retentionShortenedBy"] == "low_memory"
        assert storage["records"] >= fit * JOBS // 3, storage
        metric = re.compile(r"^runstate_space_shortened_retention_seconds\{.*\} [1-9]", re.MULTILINE)
        eventually(lambda: metric.search(cluster.leader().text("/metrics")), within_seconds=WITHIN_S, what="the metric")
        eventually(lambda: supervise(cluster), within_seconds=WITHIN_S, what="ready nodes")
        assert len(set(cluster.digests(WITHIN_S).values())) == 1
