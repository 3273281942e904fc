"""The operations of requests to the service in chaos/testbed/gather_service, and the records that they leave."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import Any

from runstate_statemachine.machine import Machine, Outcome
from runstate_statemachine.schema.log_entry import decode_entry
from runstate_statemachine.schema.types import time_text
from tests.cluster.support.segments import SegmentedNode
from tests.statemachine.support.driver import Driver

Send = Callable[[str, list[dict[str, Any]]], list[Any]]  # applies operations of one name, and returns their responses

STEPS = 6
WEEK_MS = 7 * 86_400_000
WORKER = {"holder": "worker-4763", "holderSession": "acd88a18b8568b7b", "leaseSeconds": 3600}
BUDGETS = {"per-request": {"perRun": True}, "per-customer": {"byTag": "customer", "resetEvery": "MONTH"}}


def _key(function: str, *arguments: object) -> str:
    return f"{function}:{blake2b(repr(arguments).encode(), digest_size=16).hexdigest()}"


class ServiceRequests:
    """A service whose ended request leaves 21 records, and for 15 minutes those of its metered calls."""

    def __init__(self, send: Send, wall_ms: int) -> None:
        self._send, self._wall_ms, self._started = send, wall_ms, 0
        self.root = send("runs.join", [{"name": "service"}])[0]["id"]
        self._research, self._steps = (one["id"] for one in send("mailboxes.declare", [{"name": n} for n in "rs"]))
        money = {"currency": "USD", "scale": 2, "limitMinor": "100000000"}
        budgets = send("budgets.create", [{"name": name, **money, **split} for name, split in BUDGETS.items()])
        self.budgets = [budget["id"] for budget in budgets]

    def start(self, count: int) -> list[str]:
        """Create the runs and the jobs of some requests, and return the runs."""
        numbers = range(self._started, self._started + count)
        self._started += count
        child = {"name": "research", "parentId": self.root}
        facts = [{"key": f"c{n % 50}/{n}", "tags": {"customer": f"c{n % 50}"}} for n in numbers]
        deadlines = [{"deadline": time_text(self._wall_ms + WEEK_MS + n)} for n in numbers]
        created = self._send("scopes.create", [child | one | two for one, two in zip(facts, deadlines, strict=True)])
        runs = [run["id"] for run in created]
        job = {"mailboxId": self._research, "taskKey": "research:report", "useRun": True}
        self._send("tasks.submit", [{"scopeId": run, "input": {"text": run}, **job} for run in runs])
        return runs

    def serve(self, count: int, metered_calls: int = 1) -> list[str]:
        """Start some requests and work until they have ended. Return their runs."""
        runs = self.start(count)
        jobs = self._admit(self._research)
        self._once("plan", runs)
        self._gather(runs)
        for _ in range(metered_calls):
            self.call_model(runs)
        self._once("write_report", runs)
        self._complete(jobs)
        self._send("scopes.complete", [{"scopeId": run} for run in runs])
        return runs

    def call_model(self, runs: Sequence[str]) -> None:
        """Make one metered call in each run."""
        reserved = {"budgets": [{"name": name, "reserve": "0.005925"} for name in BUDGETS]}
        call = {"requirements": reserved, "onExpiry": "CHARGE", "model": "gpt-4o", **WORKER}
        holds = self._send("holds.acquire", [{"scopeId": run, **call} for run in runs])
        cost = {"budgets": [{"name": name, "amount": "0.004045"} for name in BUDGETS], "transient": True}
        usage = {"inputTokens": 18, "outputTokens": 400, "priceList": "genai-prices 0.4.1 (PyPI)"}
        self._send("holds.settle", [{"holdId": one["holdId"], "token": one["token"], **cost, **usage} for one in holds])

    def _once(self, function: str, runs: Sequence[str]) -> None:
        keys = [{"scopeId": run, "key": _key(function, run)} for run in runs]
        held = self._send("once.acquire", [key | WORKER for key in keys])
        results = [{"token": one["token"], "result": "A result. " * 20} for one in held]
        self._send("once.complete", [key | result for key, result in zip(keys, results, strict=True)])

    def _gather(self, runs: Sequence[str]) -> None:
        gather = {"mailboxId": self._steps, "name": "notes", "fingerprint": "f" * 32, "expectedMembers": STEPS}
        gather |= {"condition": "N_ACCEPTED", "threshold": STEPS}
        groups = [one["groupId"] for one in self._send("groups.create", [{"parentScopeId": r, **gather} for r in runs])]
        members = []
        for group in groups:
            tasks = [{"taskKey": _key("steps", group, step), "input": step, "useRun": True} for step in range(STEPS)]
            submitted = self._send("groups.submit-many", [{"groupId": group, "tasks": tasks}])[0]
            members += [{"groupId": group, "taskId": task["taskId"]} for task in submitted["tasks"]]
        self._complete(self._admit(self._steps))
        self._send("groups.accept", members)

    def _admit(self, queue: str) -> list[Any]:
        poll = {"scopeId": self.root, "mailboxId": queue, "includeDescendants": True, "maxTasks": 64, **WORKER}
        jobs: list[Any] = []
        while admitted := self._send("tasks.admit-many", [poll])[0]:
            jobs += admitted["tasks"]
        return jobs

    def _complete(self, jobs: list[Any]) -> None:
        left = [{"messageId": job["messageId"], "token": job["token"], "result": {"payload": "Notes"}} for job in jobs]
        while left:
            del left[: len(self._send("messages.complete-many", [{"messages": left[:64]}])[0]["messages"])]


class ServiceNode(Driver):
    """One replica with a snapshot file, and a service. It keeps no log and makes no checks."""

    def __init__(self, path: Path, feature_level: int | None = None) -> None:
        super().__init__(begun=False)
        self.node = SegmentedNode(path, Machine())
        self.node.machine.freeze()
        self._begin(feature_level)
        self.service = ServiceRequests(self._send, self.wall_ms)

    def append(self, data: bytes) -> list[Outcome]:
        machine = self.node.machine
        return machine.apply(machine.index + 1, decode_entry(data)).outcomes

    def wait(self, ms: int) -> None:
        """Let time pass, and run what becomes due."""
        self.advance(ms)
        while self.node.machine.is_due(self.lease_ms + 1, self.wall_ms + 1):
            self.apply(advance_ms=1)

    def _send(self, name: str, requests: list[dict[str, Any]]) -> list[Any]:
        results = [self.do(name, advance_ms=1, **request) for request in requests]
        assert not any(result.code for result in results), results
        return [result.body for result in results]
