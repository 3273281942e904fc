"""`update`, `delete`, `pause` and `resume` of the blocking and async handles."""

import asyncio
import inspect
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures import TimeoutError as StillWaiting
from typing import Any

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate import ConfigError, ConflictError, NotFoundError
from runstate.testing import Server, server


@pytest.fixture
def cluster() -> Iterator[Server]:
    with server() as made:
        yield made


@pytest.fixture(params=["blocking", "async"])
def rs(request: pytest.FixtureRequest, cluster: Server) -> Any:
    return cluster.client() if request.param == "blocking" else cluster.async_client()


def done(result: Any) -> Any:
    return asyncio.run(result) if inspect.iscoroutine(result) else result


@pytest.mark.parametrize(
    ("api", "settings", "change", "expected"),
    [
        (
            "quotas",
            {"units_per_window": 60, "window_seconds": 60},
            {"window_seconds": 1},
            {"unitsLimit": 60, "windowSeconds": 1},
        ),
        ("pools", {"capacity": 5}, {"capacity": 10}, {"units": 10}),
        ("budgets", {"currency": "EUR", "scale": 4, "limit": 50}, {"limit": "80.5"}, {"limitMinor": "805000"}),
        ("mailboxes", {"max_attempts": 3}, {"max_attempts": 8}, {"maxAttempts": 8, "paused": False}),
    ],
)
def test_update_changes_an_existing_resource_and_ensure_stays_strict(rs, api, settings, change, expected) -> None:
    handle = getattr(rs, api)
    with pytest.raises(NotFoundError, match="'thing'"):
        done(handle.update("thing", **change))
    done(handle.ensure("thing", **settings))
    assert expected.items() <= done(handle.update("thing", **change)).items()
    with pytest.raises(ConflictError):
        done(handle.ensure("thing", **settings))


def test_update_rejects_no_change_and_a_limit_below_spending(cluster, rs) -> None:
    with pytest.raises(ConfigError, match="no setting was given"):
        done(rs.quotas.update("search"))
    cluster.client(run="spending").budget("llm", len, reserve=12.5, limit=50)("")
    with pytest.raises(ConflictError, match=r"limit=10\.00: 12\.5 USD is already spent or reserved"):
        done(rs.budgets.update("llm", limit=10))


def test_handles_follow_a_name_after_deletion(cluster, rs) -> None:
    other = cluster.client()
    run = other.scopes.join("users")
    quota, pool, budget = run.quota("search"), run.pool("browser"), run.budget("llm")
    for size in (1, 2):
        done(rs.quotas.ensure("search", units_per_window=size, window_seconds=3600))
        done(rs.pools.ensure("browser", capacity=size))
        done(rs.budgets.ensure("llm", currency="USD", scale=size, limit=size))
        assert quota.take(units=size)["remaining"] == 0
        with pool.acquire(units=size), pytest.raises(ConflictError, match="held slot"):
            done(rs.pools.delete("browser"))
        budget.reserve(amount=size).settle(amount=size, usage_key="call")
        assert budget.status()["spentMinor"] == str(size * 10**size)
        for api, name in ((rs.quotas, "search"), (rs.pools, "browser"), (rs.budgets, "llm")):
            done(api.delete(name))
    for handle, name in ((quota, "search"), (pool, "browser"), (budget, "llm")):
        with pytest.raises(NotFoundError, match=repr(name)):
            handle.status()


@pytest.mark.parametrize("poll", ["receive", "admit"])
def test_resuming_a_queue_wakes_a_long_poll(cluster, rs, poll) -> None:
    done(rs.mailboxes.ensure("crawl"))
    assert done(rs.mailboxes.pause("crawl"))["paused"] is True
    queue = cluster.client().scopes.join("workers").mailbox("crawl")
    with ThreadPoolExecutor() as threads:
        polling = threads.submit(getattr(queue, poll), wait_ms=25_000)
        queue.submit("page", key="page")
        with pytest.raises(StillWaiting):
            polling.result(0.1)
        assert (queue.status()["paused"], queue.status()["ready"]) == (True, 1)
        assert done(rs.mailboxes.resume("crawl"))["paused"] is False
        assert polling.result(BEFORE_EXPIRY_SECONDS) is not None
