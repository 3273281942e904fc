"""Plan limits are enforced exactly across all nodes, under concurrent requests."""

from concurrent.futures import ThreadPoolExecutor
from threading import Lock
from time import sleep

import pytest

from chaos.harness.cluster import Cluster
from chaos.harness.http import Reply

ASKED, ALLOWED = 60, 25
TASKS = 30


@pytest.mark.slow
def test_monthly_operation_limit_is_exact_across_nodes(shared_cluster: Cluster) -> None:
    """Each request is sent through two nodes at once, with one idempotency key."""
    nodes = shared_cluster.nodes
    plan = {"operationsPerMonth": ALLOWED}
    organization = nodes[0].operator_call("POST", "/organizations", {"name": "acme", "plan": plan}).body["id"]
    spaces = [shared_cluster.space(organization=organization) for _ in range(2)]

    def ask(number: int) -> Reply:
        request = number // 2
        return spaces[request % 2].call(nodes[number % 3], "POST", "/scopes", {}, idempotency_key=f"k{request}")

    with ThreadPoolExecutor(16) as pool:
        replies = list(pool.map(ask, range(2 * ASKED)))
    made = {reply.body["id"] for reply in replies if reply.status == 201}
    assert len(made) == ALLOWED
    assert {reply.code for reply in replies if reply.status != 201} == {"OPERATIONS_EXHAUSTED"}
    for node in nodes:
        usage = spaces[0].do(node, "GET", "/usage")
        assert usage["organization"]["operations"] == {"used": ALLOWED, "limit": ALLOWED}


@pytest.mark.slow
def test_excess_workers_finish_all_tasks_within_agent_limit(shared_cluster: Cluster) -> None:
    """Workers poll all nodes for the same tasks, and the number of active workers never exceeds the plan's limit."""
    nodes = shared_cluster.nodes
    made = nodes[0].operator_call("POST", "/organizations", {"name": "acme", "plan": {"agentsAtOnce": 2}})
    space = shared_cluster.space(organization=made.body["id"])
    run = space.do(nodes[0], "POST", "/scopes", {})["id"]
    queue = {"scopeId": run, "mailboxId": space.do(nodes[0], "PUT", "/mailboxes/by-name/q", {})["id"]}
    lock, working, most = Lock(), 0, 0

    def work(number: int) -> int:
        nonlocal working, most
        node, done = nodes[number % 3], 0
        while True:
            asked = {**queue, "holder": f"w{number}", "holderSession": "s", "waitMs": 3_000, "leaseSeconds": 60}
            admitted = space.call(node, "POST", "/tasks/admit", asked)
            if admitted.status == 204:
                return done
            if admitted.code == "CONCURRENCY_LIMITED":
                sleep(float(admitted.headers["retry-after"]) / 10)
                continue
            with lock:
                working += 1
                most = max(most, working)
            message, token = f"/messages/{admitted.body['messageId']}", {"token": admitted.body["token"]}
            space.do(node, "POST", f"{message}/renew", token)
            with lock:
                working -= 1
            space.do(node, "POST", f"{message}/complete", {**token, "result": {"payload": number}})
            done += 1

    with ThreadPoolExecutor(7) as pool:
        workers = [pool.submit(work, number) for number in range(6)]
        for key in range(TASKS):
            space.do(nodes[key % 3], "POST", "/tasks", {**queue, "taskKey": f"t{key}"})
        assert sum(worker.result() for worker in workers) == TASKS
    assert 1 <= most <= 2
    assert space.do(nodes[0], "GET", "/usage")["organization"]["agents"] == {"used": 0, "limit": 2}
