"""`setup(update=True)`, declarations of earlier values, and verbs whose resource is deleted."""

import asyncio
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import ConfigError, ConflictError, NotFoundError, Runstate
from runstate.testing import Server, server
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster() -> Iterator[Server]:
    with server() as made:
        yield made


@pytest.fixture
def rs(cluster: Server) -> Runstate:
    return cluster.client(run="changes")


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


def use_all(rs: Runstate, most: int) -> None:
    rs.limit("search", len, max=most, per="minute")("")
    rs.slots("browser", len, max=most)("")
    rs.budget("llm", len, reserve=0.01, limit=most)("")


def set_all(rs: Runstate, most: int, update: bool = False) -> None:
    limits, slots = {"search": {"max": most, "per": "minute"}}, {"browser": {"max": most}}
    rs.setup(limits=limits, slots=slots, budgets={"llm": {"limit": most}}, update=update)


def current(rs: Runstate) -> tuple[int, int, str]:
    run = rs.scopes.join("changes")
    return (
        run.quota("search").status()["unitsLimit"],
        run.pool("browser").status()["units"],
        run.budget("llm").status()["limit"],
    )


def test_earlier_values_run_under_the_update_with_one_warning_each(cluster, rs, caplog) -> None:
    set_all(rs, 60, update=True)
    set_all(rs, 120, update=True)
    for restarted in (cluster.client(run="changes"), cluster.client(run="changes")):
        set_all(restarted, 60)
        use_all(restarted, 60)
        use_all(restarted, 120)
    assert current(rs) == (120, 120, "120.00")
    assert [text.partition(". ")[0] for text in sorted(warnings_in(caplog))] == [
        "budget 'llm' was updated to limit=120, but this program declares limit=60",
        "limit 'search' was updated to max=120, but this program declares max=60",
        "pool 'browser' was updated to max=120, but this program declares max=60",
    ]


def test_an_update_can_return_to_an_earlier_value(rs) -> None:
    for most in (60, 120, 60):
        set_all(rs, most, update=True)
        assert current(rs) == (most, most, f"{most}.00")


def test_concurrent_updates_make_one_change(cluster, rs) -> None:
    async def start_all(most: int) -> None:
        settings = {"search": {"max": most, "per": "10s"}}
        await asyncio.gather(*[cluster.client().asetup(limits=settings, update=True) for _ in range(8)])

    asyncio.run(start_all(60))
    asyncio.run(start_all(120))
    types = [event["type"] for event in rs.events.list()["events"]]
    assert [type_ for type_ in types if type_.startswith("allowance.")] == ["allowance.created", "allowance.changed"]


@pytest.mark.parametrize(
    ("group", "before", "after", "message"),
    [
        (
            "limits",
            {"max": 60, "per": "minute"},
            {"max": 60, "per": 10},
            "limit 'my api' already exists with per='minute', not per='10s'. To change it, call `runstate.setup(limits="
            "{'my api': {'max': 60, 'per': '10s'}}, update=True)` or run `runstate limits set 'my api' --per 10s`.",
        ),
        ("slots", {"max": 5}, {"max": 6}, "pool 'my api' already exists with max=5, not max=6. "),
        ("budgets", {"limit": 50}, {"limit": 12.5}, "budget 'my api' already exists with limit=50, not limit='12.5'. "),
        ("queues", {"attempts": 3}, {"attempts": 4}, "queue 'my api' already exists with attempts=3, not attempts=4. "),
        (
            "queues",
            {"slots": {"name": "browser", "units": 2}},
            {"budget": {"name": "llm", "reserve": 0.004}},
            "queue 'my api' already exists with slots={'name': 'browser', 'units': 2} and budget=None, "
            "not slots=None and budget={'name': 'llm', 'reserve': '0.004'}. ",
        ),
    ],
)
def test_a_new_value_conflicts_and_the_remedy_works(rs, group, before, after, message) -> None:
    set_all(rs, 60)
    rs.setup(**{group: {"my api": before}})
    with pytest.raises(ConflictError) as caught:
        rs.setup(**{group: {"my api": after}})
    assert str(caught.value).startswith(message)
    eval(re.findall("`(.*?)`", str(caught.value))[0], {"runstate": rs})
    rs.setup(**{group: {"my api": after}})


@pytest.mark.parametrize("other", [{"currency": "EUR"}, {"scale": 4}])
def test_currency_and_scale_cannot_be_updated(rs, other) -> None:
    set_all(rs, 60)
    with pytest.raises(ConflictError, match="currency and scale cannot be changed"):
        rs.setup(budgets={"llm": {"limit": 100, **other}}, update=True)
    assert current(rs)[2] == "60.00"


@pytest.mark.parametrize(
    ("queues", "fault"),
    [
        ({"crawl": {"concurrency": 4}}, "'concurrency' is not a setting that the cluster stores"),
        ({"crawl": {"attempts": 0}}, r"queues\['crawl'\]: attempts"),
        ({"crawl": 3}, "must be a dict of settings"),
        (["crawl"], "maps each name to its settings"),
    ],
)
def test_invalid_queue_settings_change_nothing(rs, queues, fault) -> None:
    with pytest.raises(ConfigError, match=fault):
        rs.setup(slots={"browser": {"max": 1}}, queues=queues, update=True)
    with pytest.raises(NotFoundError):
        rs.setup(slots={"browser": {}})


@pytest.mark.parametrize("raised", [{"max": 2, "per": "day"}, {"max": 1, "per": "second"}])
def test_raising_a_limit_wakes_its_waiters(cluster, rs, raised) -> None:
    search = rs.limit("search", len, max=1, per="day", timeout=HANG_SECONDS)
    search("")
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(search, "abc")
        eventually(
            lambda: rs.scopes.join("changes").quota("search").status()["waiting"] == 1,
            within_seconds=BEFORE_EXPIRY_SECONDS,
            what="a waiter",
        )
        cluster.client().setup(limits={"search": raised}, update=True)
        assert waiting.result(BEFORE_EXPIRY_SECONDS) == 3


def test_a_running_worker_uses_a_doubled_limit(cluster, rs) -> None:
    rs.setup(limits={"search": {"max": 2, "per": "day"}})
    crawl = rs.queue("crawl", len, limit="search")
    jobs = [crawl.send("x" * size) for size in range(4)]
    with serving(rs):
        assert [job.result(timeout=BEFORE_EXPIRY_SECONDS) for job in jobs[:2]] == [0, 1]
        assert rs.scopes.join("changes").mailbox("crawl").status()["ready"] == 2
        cluster.client().setup(limits={"search": {"max": 4, "per": "day"}}, update=True)
        assert [job.result(timeout=BEFORE_EXPIRY_SECONDS) for job in jobs[2:]] == [2, 3]


def test_a_queue_with_earlier_settings_uses_the_updated_ones(cluster, rs, caplog) -> None:
    daily = {"max": 10, "per": "day"}
    rs.setup(limits={"old": daily, "new": daily}, queues={"crawl": {"attempts": 3, "limit": "old"}})
    rs.setup(queues={"crawl": {"attempts": 8, "limit": "new"}}, update=True)
    restarted = cluster.client(run="changes")
    crawl = restarted.queue("crawl", len, attempts=3, limit="old")
    with serving(restarted):
        assert crawl("abc") == 3
    run = rs.scopes.join("changes")
    assert [run.quota(name).status()["consumed"] for name in ("old", "new")] == [0, 1]
    assert run.mailbox("crawl").status()["maxAttempts"] == 8
    (warning,) = warnings_in(caplog)
    assert warning.startswith("queue 'crawl' was updated to attempts=8 and limit='new', but this program declares ")


def delete_all(rs: Runstate) -> None:
    rs.quotas.delete("search")
    rs.pools.delete("browser")
    rs.budgets.delete("llm")


def test_declarations_create_deleted_resources_again(cluster, rs) -> None:
    for declare in (use_all, use_all, set_all, set_all):
        declare(rs, 60)
        delete_all(cluster.client())


def test_verbs_without_settings_follow_the_name(cluster, rs) -> None:
    calls = [rs.limit("search", len), rs.slots("browser", len), rs.budget("llm", len, reserve=0.01)]
    operator = cluster.client()
    for most in (60, 120):
        set_all(operator, most)
        assert [call("abc") for call in calls] == [3, 3, 3]
        delete_all(operator)
    for call, name in zip(calls, ("search", "browser", "llm"), strict=True):
        with pytest.raises(NotFoundError, match=repr(name)):
            call("abc")


@pytest.mark.parametrize(("cost", "spent"), [(0.25, "0.25"), (0, "0.00")])
def test_a_worker_settles_with_a_budget_that_was_created_again(cluster, rs, cost, spent) -> None:
    operator = cluster.client()
    operator.setup(budgets={"llm": {"limit": 50}})
    ask = rs.queue("ask", len, budget={"name": "llm", "reserve": 1, "cost": lambda _: cost})
    producer = operator.scopes.join("changes")
    with serving(rs):
        assert ask("a") == 1
        eventually(
            lambda: producer.budget("llm").status()["reserved"] == "0.00",
            within_seconds=BEFORE_EXPIRY_SECONDS,
            what="a settlement",
        )
        operator.setup(queues={"ask": {"budget": None}}, update=True)
        operator.budgets.delete("llm")
        operator.setup(budgets={"llm": {"limit": 50}})
        assert ask("ab") == 2
        eventually(
            lambda: producer.budget("llm").status()["reserved"] == "0.00",
            within_seconds=BEFORE_EXPIRY_SECONDS,
            what="a settlement",
        )
    assert producer.budget("llm").status()["spent"] == spent
