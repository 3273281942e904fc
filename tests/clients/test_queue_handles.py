"""Queues (`mailboxes`), tasks and groups with the released clients 0.1.1 and 0.2.0."""

from collections import Counter
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.concurrency import peak_units
from tests.clients.held_units import all_holds
from tests.clients.jobs import said
from tests.clients.lookups import row
from tests.clients.program import ClientProgram
from tests.clients.worker_group import WorkerGroup

versions = pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])

_names = count()


@pytest.fixture
def name() -> str:
    """A unique queue name in the shared space."""
    return f"mailbox/ü {next(_names)}"


def _life(cluster: Cluster, tmp_path: Path, version: str, script: str) -> tuple[Space, dict[str, Any]]:
    """Run a program in a new space, and return its output and the space."""
    first, second, _ = cluster.nodes
    space = cluster.space(version, permissions=("work", "resource_config", "read"))
    with ClientProgram(version, script, space, first, tmp_path, first.url, second.url) as program:
        return space, program.finish()


@versions
def test_message_lifecycle(shared_cluster: Cluster, tmp_path: Path, version: str) -> None:
    space, seen = _life(shared_cluster, tmp_path, version, "mailbox_life.py")
    assert seen == {
        "same": True,
        "other mode": "CONFLICT",
        "unknown": "NOT_FOUND",
        "empty": None,
        "one key": True,
        "full": "BACKLOG_FULL",
        "first": [True, {"text": "größe ✓", "big": 2**80}, 1, True],
        "redelivered to its place": [True, 2],
        "stale": "STALE_CLAIM",
        "renewal": "STALE_CLAIM",
        "second": None,
        "third": [3],
        "ended": "SCOPE_CANCELLED",
        "sent late": "SCOPE_CANCELLED",
        "renewed late": "SCOPE_CANCELLED",
        "handed back late": None,
        "mode": "INBOX",
        "in order": [0, None, "of another run", 0, 1, 2],
    }
    third = shared_cluster.nodes[2]
    box = row(space, third, "mailboxes", "post/ü")["id"]
    assert _left(space, box) == (0, 0, 1)
    (dead,) = space.do(third, "GET", f"/mailboxes/{box}/dead")["messages"]
    assert (dead["payload"], dead["attempt"], dead["reason"]) == (None, 1, "rejected")


@versions
def test_task_lifecycle(shared_cluster: Cluster, tmp_path: Path, version: str) -> None:
    _, seen = _life(shared_cluster, tmp_path, version, "task_life.py")
    nothing: dict[str, list[str]] = {"grants": [], "consumptions": []}
    if version == "0.2.0":
        nothing["reservations"] = []

    def ended(state: str, outcome: object = None, reason: str | None = None) -> dict[str, object]:
        return {"state": state, "outcome": outcome, "reason": reason}

    assert seen == {
        "one key": True,
        "pending": ["PENDING", 0, "good:1", True],
        "not yet": "WAIT_TIMEOUT",
        "not admitted": "WAIT_TIMEOUT",
        "admitted": [True, {"text": "größe ✓"}, 1, nothing],
        "running": ["RUNNING", "b", 1],
        "succeeded": ended("SUCCEEDED", [1, None, "✓"]),
        "joined later": True,
        "cancelled too late": "SUCCEEDED",
        "without a result": ended("SUCCEEDED"),
        "rejected": ended("FAILED", reason="rejected"),
        "attempts": [[1, 2, 3, 4, 5], ended("FAILED", reason="attempts_exhausted")],
        "cancelled": "CANCELLED",
        "cancelled pending": ended("CANCELLED", reason="no more ✗"),
        "cancelled running": "CANCELLED",
        "renewal of a cancelled": "STALE_CLAIM",
        "completion of a cancelled": "STALE_CLAIM",
        "expired": ended("EXPIRED", reason="deadline"),
        "taken over": [True, 2],
        "late completion": "STALE_CLAIM",
        "still": "RUNNING",
        "recorded": ended("SUCCEEDED", "of the second"),
        "joined": [True, 2],
        "alone": ["PENDING", 0],
        "of another mailbox": "CONFLICT",
        "unknown pool": "NOT_FOUND",
        "unknown limit": "NOT_FOUND",
        "unknown task": "NOT_FOUND",
        "admitted late": "SCOPE_CANCELLED",
        "submitted late": "SCOPE_CANCELLED",
        "of an ended run": "CANCELLED",
    }


@versions
def test_group_lifecycle(shared_cluster: Cluster, tmp_path: Path, version: str) -> None:
    _, seen = _life(shared_cluster, tmp_path, version, "group_life.py")
    accepted = {"outcome": "SUCCEEDED", "outcomeReason": "accepted"}
    assert seen == {
        "unknown": "NOT_FOUND",
        "one member": True,
        "not finished": "CONFLICT",
        "in order": True,
        "opposite": "CONFLICT",
        "open": ["OPEN", 4, 0, 1],
        "decided": accepted,
        "finalized": ["FINALIZED", 4, 1, 1],
        "leftover": {"state": "CANCELLED", "outcome": None, "reason": "group_finalized"},
        "renewal of a leftover": "SCOPE_CANCELLED",
        "settled": "late, but in its lease",
        "too late": "CONFLICT",
        "sealed": "CONFLICT",
        "unchanged": accepted,
        "no threshold": "VALIDATION_FAILED",
        "open still": "WAIT_TIMEOUT",
        "unreachable": ["FINALIZED", "FAILED", "unreachable"],
        "left alone": "PENDING",
        "not sealed": "WAIT_TIMEOUT",
        "all terminal": ["FINALIZED", {"outcome": "SUCCEEDED", "outcomeReason": "all_terminal"}],
        "deadline": [{"outcome": "FAILED", "outcomeReason": "deadline"}, "CANCELLED"],
        "with its run": [{"outcome": "FAILED", "outcomeReason": "scope_cancelled"}, "scope_cancelled"],
        "ended": "SCOPE_CANCELLED",
    }


def test_consumers_of_both_releases_share_a_mailbox(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    """Each message goes to one consumer at a time and is redelivered until handled. Every task finishes."""
    first, second, third = shared_cluster.nodes
    box = shared_space.do(first, "POST", "/mailboxes", {"name": name})["id"]
    scope_id = shared_space.do(first, "POST", "/scopes", {})["id"]
    with WorkerGroup(shared_space, tmp_path) as crowd:
        consumers = [
            crowd.start("0.1.1", "consume.py", first, name, scope_id, 30),
            crowd.start("0.2.0", "consume.py", second, name, scope_id, 30),
            crowd.start("0.2.0", "consume_blocking.py", third, name, scope_id),
            crowd.start("0.1.1", "consume_blocking.py", first, name, scope_id),
        ]
        tasks = []
        for number in range(40):
            what = {"number": number, "good": 1 + number % 3}
            if number % 4:
                shared_space.do(second, "POST", f"/mailboxes/{box}/messages", {"scopeId": scope_id, "payload": what})
            else:
                task = {"scopeId": scope_id, "mailboxId": box, "taskKey": f"task:{number}", "input": what}
                tasks.append(shared_space.do(third, "POST", "/tasks", task)["taskId"])
        for task_id in tasks:
            assert shared_space.do(first, "GET", f"/tasks/{task_id}?waitMs=20000")["state"] == "SUCCEEDED"
        crowd.until(lambda: _left(shared_space, box) == (0, 0, 0))
        for program in consumers[:2]:
            assert program.program.terminate() == 0
        # The blocking consumers do not handle signals, so each is stopped with a final message.
        for number in (1, 2):
            end = {"scopeId": scope_id, "payload": {"number": "the end"}}
            shared_space.do(second, "POST", f"/mailboxes/{box}/messages", end)
            crowd.until(lambda number=number: len(said(consumers[2:], "served")) == number)
        assert all("served" in program.finish() for program in consumers)
    began = [(line["began"], line["attempt"]) for line in said(consumers, "began") if line["began"] != "the end"]
    assert sorted(began) == [(number, attempt) for number in range(40) for attempt in range(1, 2 + number % 3)]
    assert len({line["by"] for line in said(consumers, "began")}) > 1, "inconclusive: one consumer did all the work"


@pytest.mark.timeout(600)
def test_deaths_of_a_leader_and_a_consumer_lose_no_message(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    """A killed consumer's message is redelivered when its lease expires."""
    first, second = shared_cluster.followers()
    box = shared_space.do(first, "POST", "/mailboxes", {"name": name})["id"]
    scope_id = shared_space.do(first, "POST", "/scopes", {})["id"]
    with WorkerGroup(shared_space, tmp_path) as crowd:
        consumers = [
            crowd.start(version, "consume.py", node, name, scope_id, 5)
            for version in ("0.1.1", "0.2.0")
            for node in (first, second)
        ]
        senders = [
            crowd.start("0.2.0", "send_on_and_on.py", node, name, scope_id, f"by {node.id}") for node in (first, second)
        ]
        crowd.more(lambda: crowd.count("ended"), 10)
        may_end = tmp_path / "may end"
        deadly = {"scopeId": scope_id, "payload": {"number": "deadly", "until": str(may_end)}}
        shared_space.do(second, "POST", f"/mailboxes/{box}/messages", deadly)
        attempts = lambda: [line["by"] for line in said(consumers, "began") if line["began"] == "deadly"]  # noqa: E731
        crowd.until(attempts)
        (dead,) = [program for program in consumers if program.program.pid == attempts()[0]]
        crowd.kill(dead)
        crowd.over_a_leaders_death(lambda: crowd.count("ended"), 30)
        crowd.until(lambda: len(attempts()) == 2)
        may_end.touch()
        for program in senders:
            assert program.program.terminate() == 0
        crowd.until(lambda: _left(shared_space, box) == (0, 0, 0))
        crowd.terminate()
    sent = {line["sent"] for line in said(senders, "sent")} | {"deadly"}
    ended = Counter(line["ended"] for line in said(consumers, "ended"))
    assert ended.keys() == sent
    # Only a message that the killed consumer handled but did not ack may be handled twice.
    assert {number for number, times in ended.items() if times > 1} <= {line["ended"] for line in said([dead], "ended")}


def _left(space: Space, mailbox_id: str) -> tuple[int, int, int]:
    """Return the queue's numbers of waiting, in-flight and dead-lettered messages."""
    shown = space.do(space.cluster.nodes[2], "GET", f"/mailboxes/{mailbox_id}")
    return shown["ready"], shown["leased"], shown["dead"]


@pytest.mark.timeout(600)
def test_an_inbox_is_handled_in_order_whoever_dies(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    """Each run handles one message at a time, in FIFO order, across retries and consumers."""
    nodes = shared_cluster.nodes
    box = shared_space.do(nodes[0], "POST", "/mailboxes", {"name": name, "mode": "INBOX"})["id"]
    runs = [shared_space.do(nodes[0], "POST", "/scopes", {})["id"] for _ in range(2)]
    may_end = tmp_path / "may end"
    with WorkerGroup(shared_space, tmp_path) as crowd:
        of_run = {
            run: [
                crowd.start(version, "consume.py", node, name, run, 5) for version, node in zip(mix, nodes, strict=True)
            ]
            for run, mix in zip(runs, (("0.1.1", "0.2.0", "0.2.0"), ("0.2.0", "0.2.0", "0.1.1")), strict=True)
        }
        for number in range(20):
            for run in runs:
                what = {"number": number, "good": 1 + (number % 5 == 2)}
                if number == 10:
                    what["until"] = str(may_end)
                shared_space.do(nodes[1], "POST", f"/mailboxes/{box}/messages", {"scopeId": run, "payload": what})

        def at_ten(run: str) -> list[int]:
            return [line["by"] for line in said(of_run[run], "began") if line["began"] == 10]

        for run in runs:
            crowd.until(lambda run=run: at_ten(run))
        (dead,) = [program for program in of_run[runs[0]] if program.program.pid in at_ten(runs[0])]
        crowd.kill(dead)
        crowd.until(lambda: len(at_ten(runs[0])) == 2)
        may_end.touch()
        crowd.until(lambda: _left(shared_space, box) == (0, 0, 0))
        crowd.terminate()
    for run, consumers in of_run.items():
        held = all_holds(consumers, 3_000_000_000)  # the part of the dead consumer's lease that is certain
        assert len(held) == 20 + 4 + (run == runs[0])
        assert peak_units(held) == 1, "one at a time"
        ended = said(consumers, "ended")
        assert sorted(line["ended"] for line in ended) == list(range(20))
        took = {line["hold"]: line["took"] for line in said(consumers, "took")}
        began = sorted((took[line["hold"]], line["began"]) for line in said(consumers, "began"))
        assert [number for _, number in began] == sorted(number for _, number in began), (
            "messages must be handled in order"
        )
