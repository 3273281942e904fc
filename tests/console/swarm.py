"""Sample data for the console, created through the API: runs, queues, expired leases, dead letters and waiters.

Active workers have long leases. Crashed workers have one-second leases, so the takeovers really happen.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from chaos.harness.http import call
from chaos.harness.waiting import eventually
from runstate._core.identity.keys import work_key
from runstate.testing import Server

Do = Callable[..., dict[str, Any]]  # (method, path, body) → the body of a success
HELD_SECONDS = 3600
HOSTILE = "<img src=x onerror=\"document.title='owned'\">"
CAUSE = "HTTP 403 from api.firmdata.example"


@dataclass
class Swarm:
    """IDs of the sample resources, by name."""

    do: Do
    runs: dict[str, str] = field(default_factory=dict)
    queues: dict[str, str] = field(default_factory=dict)
    tasks: dict[str, str] = field(default_factory=dict)
    pools: dict[str, str] = field(default_factory=dict)
    budget: str = ""

    def claim(self, key: str, holder: str, run: str, seconds: int = HELD_SECONDS) -> dict[str, Any]:
        """Acquire the claim, waiting for the previous holder's lease to expire."""
        body = {"key": key, "scopeId": self.runs[run], "leaseSeconds": seconds, "waitMs": 10_000}
        return self.do("POST", "/claims", body | _who(holder))

    def submit(self, key: str, queue: str, run: str, **more: object) -> str:
        body = {"scopeId": self.runs[run], "mailboxId": self.queues[queue], "taskKey": key, "input": {"company": key}}
        self.tasks[key] = task_id = self.do("POST", "/tasks", body | {"label": key} | more)["taskId"]
        return task_id

    def admit(self, holder: str, queue: str, run: str, seconds: int = HELD_SECONDS) -> dict[str, Any]:
        body = {"scopeId": self.runs[run], "mailboxId": self.queues[queue], "leaseSeconds": seconds, "waitMs": 10_000}
        return self.do("POST", "/tasks/admit", body | _who(holder))

    def settle(self, given: dict[str, Any], how: str = "complete", **body: object) -> None:
        self.do("POST", f"/messages/{given['messageId']}/{how}", {"token": given["token"], **body})

    def fail(self, value: object, queue: str, run: str, error: str, **report: object) -> str:
        """Submit a job under a hashed key, as the SDKs do, and fail it permanently. The queue must be empty."""
        key = work_key(queue, [value])
        body = {"scopeId": self.runs[run], "mailboxId": self.queues[queue], "taskKey": key, "input": value}
        task_id: str = self.do("POST", "/tasks", body)["taskId"]
        self.settle(self.admit("crawler-1", queue, run), "nack", retry=False, error=error, **report)
        return task_id


def empty_swarm(server: Server, *, run: str, queue: str) -> Swarm:
    """One run and one queue on an in-memory server."""

    def do(method: str, path: str, body: object = None) -> dict[str, Any]:
        reply = call(server.url, method, f"/v1/spaces/{server.space_id}{path}", body, key=server.api_key)
        assert reply.status < 300, reply
        return reply.body

    runs = {run: do("PUT", f"/runs/{run}", {})["id"]}
    return Swarm(do, runs, {queue: do("POST", "/mailboxes", {"name": queue})["id"]})


def _who(holder: str) -> dict[str, str]:
    return {"holder": holder, "holderSession": f"{holder}-1"}


def make_swarm(do: Do) -> Swarm:
    swarm = Swarm(do)
    _runs(swarm)
    _shared(swarm)
    _queues(swarm)
    _work(swarm)
    _claims(swarm)
    _waits(swarm)
    return swarm


def _runs(swarm: Swarm) -> None:
    for name in ("market-map-q3", "nightly-eval", "market-map-q2"):
        swarm.runs[name] = swarm.do("PUT", f"/runs/{name}", {})["id"]
    for name in ("discover", "profile", "verify", "report"):
        body = {"name": name, "parentId": swarm.runs["market-map-q3"]}
        swarm.runs[name] = swarm.do("POST", "/scopes", body)["id"]
    swarm.do("POST", f"/scopes/{swarm.runs['discover']}/complete")
    swarm.do("POST", f"/scopes/{swarm.runs['market-map-q2']}/cancel")


def _shared(swarm: Swarm) -> None:
    for name, units in (("browser", 5), ("gpu", 4)):
        swarm.pools[name] = swarm.do("POST", "/permits", {"name": name, "units": units})["id"]
    search = swarm.do("POST", "/allowances", {"name": "search-api", "unitsLimit": 100, "windowSeconds": 60})["id"]
    calls = swarm.do("POST", "/allowances", {"name": "llm-requests", "unitsLimit": 600, "windowSeconds": 86_400})["id"]
    swarm.do(
        "POST", f"/allowances/{calls}/consume", {"scopeId": swarm.runs["profile"], "holder": "scout-2", "units": 412}
    )
    swarm.do("POST", f"/allowances/{search}/cooldown", {"seconds": 3600, "reason": "provider returned 429"})
    budget = {"name": "llm-spend", "currency": "USD", "scale": 2, "limitMinor": "50000"}
    swarm.budget = swarm.do("POST", "/budgets", budget)["id"]
    path = f"/budgets/{swarm.budget}"
    reserve = {"scopeId": swarm.runs["profile"], "holder": "scout-2", "amountMinor": "47108"}
    kept = swarm.do("POST", f"{path}/reserve", reserve)["reservationId"]
    swarm.do("POST", f"{path}/settle", {"reservationId": kept, "amount": "441.1804", "workKey": "september"})
    limit = {"name": "pipeline", "scopeId": swarm.runs["market-map-q3"], "maxOutstanding": 24}
    swarm.do("POST", "/work-limits", limit)


def _queues(swarm: Swarm) -> None:
    browser = {"requirements": {"pools": [{"name": "browser", "units": 1}]}}
    settings: dict[str, dict[str, object]] = {"pages": browser, "verify": {}, "enrich": {"maxAttempts": 1}}
    for name, body in (settings | {"editor-inbox": {"mode": "INBOX"}}).items():
        swarm.queues[name] = swarm.do("POST", "/mailboxes", {"name": name, **body})["id"]


def _work(swarm: Swarm) -> None:
    for firm in ("acme", "hooli", "stark", "wonka"):
        swarm.submit(f"page:{firm}/about", "pages", "profile")
        given = swarm.admit(f"reader-{len(firm)}", "pages", "profile")
        swarm.settle(given, result={"payload": {"company": firm, "employees": 1200}})
    swarm.submit("verify:globex-revenue", "verify", "verify")
    lost = swarm.admit("reader-11", "verify", "verify", seconds=1)
    assert lost["attempt"] == 1
    again = swarm.admit("checker-6", "verify", "verify")
    swarm.settle(again, "nack", retry=True, error="ReadTimeout: filings.example, 30 s", delaySeconds=0)
    swarm.admit("checker-4", "verify", "verify")
    for key, cause in (("umbrella", CAUSE), ("tyrell", CAUSE), (HOSTILE, f"KeyError: {HOSTILE}")):
        body = {"scopeId": swarm.runs["profile"], "payload": {"company": key}, "workKey": key}
        swarm.do("POST", f"/mailboxes/{swarm.queues['enrich']}/messages", body)
        who = {"scopeId": swarm.runs["profile"], "waitMs": 10_000, **_who("reader-5")}
        given = swarm.do("POST", f"/mailboxes/{swarm.queues['enrich']}/recv", who)
        swarm.settle({"messageId": given["message"]["id"], "token": given["token"]}, "nack", retry=True, error=cause)


def _claims(swarm: Swarm) -> None:
    first = swarm.claim("company:globex", "scout-4", "verify")
    swarm.do("POST", "/claims/company:globex/release", {"token": first["token"]})
    swarm.claim("company:globex", "reader-7", "verify", seconds=1)
    swarm.claim("company:globex", "checker-4", "verify")
    swarm.claim(HOSTILE, HOSTILE, "verify")


def _waits(swarm: Swarm) -> None:
    browser, profile = f"/permits/{swarm.pools['browser']}", {"scopeId": swarm.runs["profile"]}
    for holder, units in (("reader-3", 2), ("reader-9", 3)):
        body = {"units": units, "leaseSeconds": HELD_SECONDS, **profile, **_who(holder)}
        swarm.do("POST", f"{browser}/acquire", body)
    for holder, units in (("reader-6", 1), ("probe-1", 2)):
        swarm.do("POST", f"{browser}/wait", {"units": units, "holder": holder, **profile})
    for firm in ("hooli", "wonka"):
        swarm.submit(f"page:{firm}/jobs", "pages", "profile")
    barrier = {"scopeId": swarm.runs["report"], "target": 3}
    barrier_id = swarm.do("PUT", "/barriers/by-name/report-ready", barrier)["id"]
    for writer in ("writer-1", "writer-2"):
        swarm.do("POST", f"/barriers/{barrier_id}/arrive", {"arrivalKey": writer})
    once = {"scopeId": swarm.runs["market-map-q3"], "key": "plan-research"}
    held = swarm.do("POST", "/once/acquire", once | _who("planner-1"))
    swarm.do("POST", "/once/complete", once | {"token": held["token"], "result": ["acme", "globex"]})
    task = f"/tasks/{swarm.tasks['verify:globex-revenue']}"
    eventually(lambda: swarm.do("GET", task)["state"] == "RUNNING", within_seconds=10, what="checker-4 works")
