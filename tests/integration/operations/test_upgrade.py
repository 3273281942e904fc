"""The rolling upgrade under load, and rollback while the feature level is held back."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import runstate
from chaos.checks.final_state import check_final_state
from chaos.harness.builds import ROOT, cli_module, tree_environ
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.load.processes import Load
from chaos.harness.load.work import ALL_CLIENTS
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from tests.earlier_build import ROLLING_LEVELS, baseline_id, baseline_tree
from tests.integration.support import order_worker

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


class Build(NamedTuple):
    tree: Path
    command: Sequence[str] = Node.command


THIS = Build(ROOT)
NEXT = Build(ROOT, ("-m", "tests.integration.support.next_build"))
NEXT_LEVEL = {"featureLevel": FEATURE_LEVEL + 1}


@pytest.fixture
def begun(tmp_path: Path) -> Iterator[Callable[[Build], Cluster]]:
    """Return a function that starts a cluster with a given build."""
    with Cluster(tmp_path / "cluster") as cluster:

        def begin(build: Build) -> Cluster:
            for node in cluster.nodes:
                node.tree, node.command = build
            return cluster.start()

        yield begin


def give(cluster: Cluster, node: Node, build: Build) -> None:
    """Stop the node gracefully and restart it with another release."""
    assert node.program.terminate() == 0, node.program.log_tail()
    node.tree, node.command = build
    cluster.restart([node])


def supported_levels(cluster: Cluster) -> list[int | None]:
    return [member["featureLevel"] for member in cluster.leader().operator_call("GET", "/cluster").body["members"]]


def baseline(level: int) -> Build:
    tree = baseline_tree(level)
    return Build(tree, ("-m", cli_module(tree)))


def levels(cluster: Cluster) -> set[int]:
    return {node.operator_call("GET", "/cluster").body["featureLevel"] for node in cluster.nodes}


class Shop:
    """The workers of `order_worker`, and what their steps have done."""

    def __init__(self, space: Space, folder: Path, stack: ExitStack) -> None:
        self._space = space
        self._ledger = folder / "ledger"
        self._stack = stack
        self._workers: dict[str, Program] = {}
        self._ledger.touch()

    def start_worker(self, name: str, tree: Path) -> None:
        environ = tree_environ(tree) | self._space.environ()
        environ["PYTHONPATH"] += f":{tree}/sdk"
        command = [sys.executable, "-P", order_worker.__file__, name, str(self._ledger)]
        program = Program(name, command, self._ledger.with_name(f"{name}.log"), environ=environ)
        self._workers[name] = program
        self._space.cluster.programs.append(program)
        self._stack.callback(program.close)

    def actions(self) -> list[list[str]]:
        return [line.split() for line in self._ledger.read_text().splitlines()]

    def wait_for_work(self, worker: str, actions: Sequence[str] = ("ship",)) -> None:
        """Wait until a worker has done one of some actions for a further order of each queue."""
        known = len(self.actions())

        def queues() -> set[str]:
            wanted = [[action, worker] for action in actions]
            return {order.split("-")[0] for order, *rest in self.actions()[known:] if rest in wanted}

        eventually(lambda: queues() == set(order_worker.QUEUES), within_seconds=60, what=f"work by {worker}")

    def connect(self) -> runstate.Runstate:
        space = self._space
        return runstate.Runstate(run="shop", endpoints=space.cluster.urls, space_id=space.id, api_key=space.key)

    def finish(self) -> dict[str, list[str]]:
        """Stop the old worker, approve the last orders, and return the result of each order."""
        (closed := self._ledger.with_name("closed")).touch()
        orders = json.loads(eventually(closed.read_text, within_seconds=60, what="the list of orders"))
        self._workers["old"].terminate()
        with self.connect() as rs:
            queues = order_worker.define_queues(rs)
            jobs = {order: queues[order.split("-")[0]].job(job_id) for order, job_id in orders["sent"].items()}
            for job in jobs.values():
                if job.id in orders["waiting"]:
                    job.send("approval", "late")
            return {order: job.result(timeout=60) for order, job in jobs.items()}


def chat_turns(cluster: Cluster, space: Space) -> Iterator[None]:
    """Use streams and questions, which the load lacks. Each step ends one turn of a chat, and begins the next."""

    def post(path: str, **body: Any) -> dict[str, Any]:
        return space.do(cluster.leader(), "POST", path, body)

    queue = space.do(cluster.leader(), "PUT", "/mailboxes/by-name/chat", {})["id"]
    worker = {"holder": "ann", "holderSession": "s", "leaseSeconds": 600, "historyFormat": 4}
    for turn in count():
        run = post("/scopes", tags={"customer": str(turn)})["id"]
        task = post("/tasks", scopeId=run, mailboxId=queue, taskKey="turn", input="Refund order 17")["taskId"]
        taken = post("/tasks/admit", scopeId=run, mailboxId=queue, **worker)
        message = f"/messages/{taken['messageId']}"
        question = {"number": 1, "kind": "wait", "name": f"qst_{turn}", "body": "", "question": "Refund?"}
        stream = {"first": 1, "pieces": [{"key": "reply", "text": "潮 " * 3_000}]}
        post(f"{message}/steps", token=taken["token"], format=4, records=[question], stream=stream)
        yield
        post(f"/tasks/{task}/send", topic=question["name"], step=1, data=True, by="ann")
        records = [
            {"number": 2, "kind": "outcome", "body": "", "ends": 1, "receives": 1},
            {"number": 3, "kind": "wait", "body": "", "name": "follow-up"},
            {"number": 4, "kind": "outcome", "body": "", "ends": 3, "closes": "follow-up"},
        ]
        post(f"{message}/steps", token=taken["token"], format=4, records=records, stream={"first": 2})
        post(f"{message}/complete", token=taken["token"])
        (page,) = post("/streams/read", streams=[{"taskId": task}])["pages"]
        assert page["pieces"][0]["text"] == "潮 " * 3_000
        post(f"/scopes/{run}/cancel")
        post("/purges", tags={"customer": str(turn)}, erase=True)


def failing_bookings(cluster: Cluster, space: Space) -> Iterator[None]:
    """Use failure hooks. A build declines each job, which then fails, is undone and starts over."""

    def do(method: str, path: str, **body: Any) -> dict[str, Any]:
        return space.do(cluster.leader(), method, path, body or None)

    def admit(run: str, queue: str, **fields: Any) -> tuple[str, str]:
        """Return the path of a job's message, and its token."""
        worker = {"holder": "ann", "holderSession": "s", "leaseSeconds": 600, "historyFormat": 5, "waitMs": 10_000}
        taken = do("POST", "/tasks/admit", scopeId=run, mailboxId=queue, **worker, **fields)
        return f"/messages/{taken['messageId']}", taken["token"]

    queue = do("PUT", "/mailboxes/by-name/trips", onFailure="UNDO", maxAttempts=1)["id"]
    hook_queue = do("PUT", "/mailboxes/by-name/trips.on_failure", maxAttempts=1)["id"]
    hook_run = space.do(cluster.leader(), "PUT", "/runs/runstate.hooks", {})["id"]
    records = [
        {"number": 1, "kind": "step", "name": "gather", "body": ""},
        {"number": 2, "kind": "wait", "name": "approval", "body": ""},
        {"number": 3, "kind": "outcome", "body": "", "ends": 2, "failed": True},
    ]
    pieces = [{"key": "a.1", "kind": "reasoning", "text": "Hm", "end": True, "step": "gather", "stepNumber": 1}]
    for trip in count():
        run = do("POST", "/scopes", name=f"trip {trip}")["id"]
        task = do("POST", "/tasks", scopeId=run, mailboxId=queue, taskKey="trip", input=trip)["taskId"]
        message, token = admit(run, queue, build="new")
        do("POST", f"{message}/steps", token=token, format=5, records=records, stream={"first": 1, "pieces": pieces})
        owner = {"ownerId": task, "ownerKey": "trip", "ownerStep": 1, "cancelWithOwner": True, "cancelWithStep": True}
        group = {"parentScopeId": run, "mailboxId": queue, "condition": "ALL_TERMINAL", "expectedMembers": 1}
        do("POST", "/task-groups", name="hotels", **group, **owner)
        decline = {"build": "new", "recordedBy": ["old"]}
        assert do("POST", f"{message}/nack", token=token, retry=False, errorSource="replay", decline=decline)[
            "declined"
        ]
        yield
        (page,) = do("POST", "/streams/read", streams=[{"taskId": task, "include": ["reasoning"]}])["pages"]
        assert page["pieces"][0]["text"] == "Hm"
        assert do("GET", f"/tasks/{task}/steps")["records"][1]["state"] == "withdrawn"
        do("POST", f"/tasks/{task}/send", topic="follow-up", data="by train", offer=True, queue="trips")
        if trip % 2:
            space.do(cluster.leader(), "POST", f"/mailboxes/{queue}/declined/wake", {})
        message, token = admit(run, queue, **({"build": "new"} if trip % 2 else {"build": "old", "leftovers": True}))
        assert do("POST", f"{message}/hold-hook", token=token, holdMs=60_000)["held"]
        do("POST", f"{message}/nack", token=token, retry=False, error="sold out")
        yield
        do("POST", f"{message}/hold-hook", token=token, holdMs=0)
        message, token = admit(hook_run, hook_queue)
        assert do("GET", f"{message}/failure?token={token}")["input"] == trip
        do("POST", f"{message}/complete", token=token)
        do("POST", "/failed-tasks/retry", scopeId=run, mailboxId=queue, skipSubAgents=True)
        message, token = admit(run, queue)
        assert do("GET", f"/tasks/{task}/steps")["recordCount"] == 0
        again = [records[0] | {"number": len(records) + 1}]
        do("POST", f"{message}/steps", token=token, format=5, records=again, keepMs=86_400_000)
        do("POST", f"{message}/complete", token=token)
        assert do("GET", f"/tasks/{task}/steps?bodies=true")["input"] == trip


def forked_essays(cluster: Cluster, space: Space) -> Iterator[None]:
    """Use the operations of level 9. A job pays through a labelled hold and fails, and its fork succeeds."""

    def do(method: str, path: str, **body: Any) -> dict[str, Any]:
        return space.do(cluster.leader(), method, path, body or None)

    def admit(run: str) -> tuple[str, str]:
        taken = do("POST", "/tasks/admit", scopeId=run, mailboxId=queue, **worker, historyFormat=6, build="v1")
        return f"/messages/{taken['messageId']}", taken["token"]

    worker = {"holder": "ann", "holderSession": "s", "leaseSeconds": 600}
    queue = do("PUT", "/mailboxes/by-name/essays", maxAttempts=1)["id"]
    do("PUT", f"/mailboxes/{queue}/job-options", keyedBy="SEND")
    do("POST", "/budgets", name="llm", currency="USD", scale=4, limitMinor="50000")
    shop = do("POST", "/scopes", name="shop")["id"]
    records = [{"number": number, "kind": "model", "body": "", "waitedMs": 17} for number in (1, 2)]
    for number in count():
        key = f"essay-{number}"
        run = do("POST", "/scopes", parentId=shop, key=key)["id"]
        task = do("POST", "/tasks", scopeId=run, mailboxId=queue, taskKey=key, input=number, keyedBy="CALLER")["taskId"]
        message, token = admit(run)
        call = {"requirements": {"budgets": [{"name": "llm", "reserve": "0.16"}]}, "taskId": task, "model": "gpt-4o"}
        hold = do("POST", "/holds", scopeId=run, **worker, **call)
        do("POST", f"/holds/{hold['holdId']}/label", token=hold["token"], label=key)
        do("POST", f"{message}/steps", token=token, format=6, records=records)
        do("POST", f"{message}/nack", token=token, retry=False, error="a bad answer")
        space.do(cluster.leader(), "POST", f"/tasks/{task}/receive-failure", {})
        fork = do("POST", f"/tasks/{task}/fork", fromStep=2)["id"]
        yield
        found = do("POST", "/holds/find", label=key)["hold"]
        charge = [{"name": "llm", "amount": "0.0004"}]
        do("POST", f"/holds/{found['holdId']}/settle", token=found["token"], budgets=charge)
        assert do("GET", f"/tasks/{task}/cost")["cost"] == "0.0004"
        assert do("POST", "/failed-tasks/retry", scopeId=run, mailboxId=queue)["leftOut"] == 1
        message, token = admit(run)
        assert do("GET", f"/tasks/{fork}/steps")["inherited"] == 1
        do("POST", f"{message}/complete", token=token)
        space.do(cluster.leader(), "POST", f"/scopes/{run}/cancel", {})
        purge = do("POST", "/purges", scopeId=run)["id"]
        assert do("GET", f"/purges/{purge}?waitMs=30000")["purged"] == 1
        assert do("POST", "/scopes", parentId=shop, key=key)["effective"] == "CANCELLED"


def check_refuses_to_start(node: Node, build: Build) -> None:
    """Start a stopped node with a release that is too old for its data."""
    node.tree, node.command = build
    node.start()
    eventually(lambda: not node.alive, within_seconds=30, what="the exit of a node of the older release")
    assert "start a newer build" in node.program.output()
    assert "away" not in node.program.output(), "the error must not blame the disk"


@pytest.mark.parametrize("level", ROLLING_LEVELS, ids=baseline_id)
def test_a_release_rolls_forward_and_back_under_load_and_its_workers_share_queues_with_new_ones(
    begun: Callable[[Build], Cluster], tmp_path: Path, level: int
) -> None:
    earlier = baseline(level)
    cluster = begun(earlier)
    # The nodes really run the baseline: no build of a later level is limited to this one.
    eventually(lambda: supported_levels(cluster) == [level] * 3, within_seconds=30, what="three baseline nodes")
    space = cluster.space()
    programs = [chat_turns(cluster, cluster.space("chats")), failing_bookings(cluster, cluster.space("bookings"))]
    if level >= 9:
        programs.append(forked_essays(cluster, cluster.space("essays")))
    with ExitStack() as stack, Load(space, tmp_path / "load", clients=ALL_CLIENTS) as load:
        shop = Shop(cluster.space("shop"), tmp_path, stack)
        shop.start_worker("old", earlier.tree)

        def change(node: Node, build: Build, **options: int) -> None:
            cluster.configure(node, **options)
            give(cluster, node, build)
            for program in programs:
                next(program)
            load.wait_for_more(30)
            shop.wait_for_work("old")

        for node in [*cluster.followers(), cluster.leader()]:
            change(node, THIS, max_feature_level=level)
        if level < FEATURE_LEVEL:
            with shop.connect() as rs, pytest.raises(runstate.ConfigError, match="max_feature_level"):
                rs.queue("agent").send("too early")
        change(rolled_back := cluster.leader(), earlier)  # the old build reads what the new one wrote
        for node in cluster.nodes:
            if node is not rolled_back:
                change(node, THIS)
        assert levels(cluster) == {level}

        change(rolled_back, THIS)
        eventually(lambda: levels(cluster) == {FEATURE_LEVEL}, within_seconds=30, what="the raise")
        shop.start_worker("new", ROOT)
        # Workers of one history format take turns, so one of them can get every charge and the other every shipment.
        actions = ("ship",) if level < FEATURE_LEVEL else ("charge", "ship")
        for worker in ("new", "old", "new", "old"):
            shop.wait_for_work(worker, actions)
        results = shop.finish()
        requests = load.finish()
    check_final_state(cluster, space, load.scope_id, requests)
    expected = [[order, "charge", result[0]] for order, result in results.items()]
    expected += [[order, "ship", result[2]] for order, result in results.items()]
    assert sorted(shop.actions()) == sorted(expected)
    assert results["agent-0"] == results["durable-0"] == ["old", "late", "new"]

    if level < FEATURE_LEVEL:
        first = cluster.nodes[0]
        check_refuses_to_start(first, earlier)
        first.tree, first.command = THIS
    cluster.restart(cluster.nodes)
    assert levels(cluster) == {FEATURE_LEVEL}
    assert len(set(cluster.digests().values())) == 1


def test_next_release_enables_new_features_only_once_every_node_allows_them(cluster: Cluster, space: Space) -> None:
    first = cluster.nodes[0]
    cluster.configure(first, max_feature_level=FEATURE_LEVEL)
    for node in cluster.nodes:
        give(cluster, node, NEXT)
    run = space.do(first, "PUT", "/runs/kept", {})
    for node in cluster.nodes:
        assert space.call(node, "POST", "/greetings", {"name": "ann"}).code == "NOT_FOUND"
    refused = first.operator_call("POST", "/cluster/feature-level", NEXT_LEVEL)
    assert refused.code == "CONFLICT"
    assert f"{first.id} up to {FEATURE_LEVEL}" in refused.body["error"]["message"]
    cluster.configure(first)
    give(cluster, first, THIS)  # this build reads what the next one wrote
    assert space.do(first, "PUT", "/runs/kept", {}) == run
    assert levels(cluster) == {FEATURE_LEVEL}

    give(cluster, first, NEXT)
    eventually(lambda: levels(cluster) == {FEATURE_LEVEL + 1}, within_seconds=30, what="the raise")
    for times, node in enumerate(cluster.nodes, start=1):
        assert space.do(node, "POST", "/greetings", {"name": "ann"}) == {"times": times}
    assert space.do(first, "POST", "/scopes", {"name": "a"})["name"] == "a of the next release"

    # Rollback is now impossible. The old release exits without changing anything, and the new one still runs.
    assert first.program.terminate() == 0
    check_refuses_to_start(first, THIS)
    first.tree, first.command = NEXT
    cluster.restart([first])
    assert len(set(cluster.digests().values())) == 1
