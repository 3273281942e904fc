"""A space in which metered calls have spent money, hold resources and wait for them."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from chaos.harness.http import call
from chaos.harness.waiting import eventually
from runstate.testing import Server


@contextmanager
def busy_meter(server: Server) -> Iterator[str]:
    """Yield the ID of the run "nightly".

    Its child "crawl" has put the quota "tpm" in debt. Ann holds the key "acme" of the pool "conns" and most of the
    budget "openai". Bob waits for that key, Cat for the budget and Dan for the quota.
    """

    def send(method: str, path: str, body: object = None) -> Any:
        return call(server.url, method, f"/v1/spaces/{server.space_id}{path}", body, key=server.api_key)

    def do(method: str, path: str, body: object = None) -> Any:
        reply = send(method, path, body)
        assert reply.status < 300, reply
        return reply.body

    def hold(holder: str, run: str, needs: object, by: Callable[..., Any] = do, **more: object) -> Any:
        who = {"scopeId": run, "holder": holder, "holderSession": "s", "leaseSeconds": 3600}
        return by("POST", "/holds", who | {"requirements": needs} | more)

    def settle(held: Any, amount: str, **used: object) -> None:
        body = {"token": held["token"], "budgets": [{"name": "openai", "amount": amount}], **used}
        do("POST", f"/holds/{held['holdId']}/settle", body)

    def money(amount: str) -> dict[str, Any]:
        return {"budgets": [{"name": "openai", "reserve": amount}]}

    def waiters() -> int:
        found = do("GET", "/ops/waits")
        return sum(len(found.get(field, ())) for field in ("waiting", "waitingAllowances", "waitingBudgets"))

    do("POST", "/allowances", {"name": "tpm", "unitsLimit": 1000, "windowSeconds": 86_400, "mode": "SLIDING"})
    do("POST", "/permits", {"name": "conns", "units": 1})
    do("POST", "/budgets", {"name": "openai", "currency": "USD", "scale": 2, "limitMinor": "5000"})
    nightly = str(do("PUT", "/runs/nightly", {})["id"])
    crawl = do("POST", "/scopes", {"name": "crawl", "parentId": nightly})["id"]
    tokens, key = {"quotas": [{"name": "tpm", "units": 100}]}, {"pools": [{"name": "conns", "units": 1, "key": "acme"}]}
    settle(hold("ann", nightly, money("1"), model="small"), "0.0004", inputTokens=900, outputTokens=40)
    large = hold("ann", crawl, tokens | money("1"), model="large")
    settle(large, "10.5", quotas=[{"name": "tpm", "units": 1500}], inputTokens=1200, outputTokens=300)
    hold("ann", nightly, key | money("30"), model="large")
    with ThreadPoolExecutor() as threads:
        try:
            for holder, needs in (("bob", key), ("cat", money("12.0001")), ("dan", tokens)):
                threads.submit(hold, holder, nightly, needs, send, waitMs=30_000)
            eventually(lambda: waiters() == 3, what="three waiters")
            yield nightly
        finally:
            do("POST", f"/scopes/{nightly}/cancel", {})  # ends the waits
