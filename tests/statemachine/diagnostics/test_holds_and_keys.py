"""Diagnostics of holds, budget waiters, keys and debt."""

import pytest

from runstate_statemachine.diagnostics import key_alerts, utilization
from tests.statemachine.diagnostics.test_utilization import found, now

FIELDS = ("waiting", "waitingAllowances", "waitingBudgets")


class Limits:
    """A quota of 10 a day, a pool of 1 and a budget of 1.00 USD."""

    def __init__(self, driver):
        self.driver = driver
        self.run = driver.do("scopes.create")["id"]
        self.quota = driver.do("allowances.create", name="tpm", units_limit=10, window_seconds=86_400)["id"]
        self.pool = driver.do("permits.create", name="conns", units=1)["id"]
        self.budget = driver.do("budgets.create", name="llm", currency="USD", scale=2, limit_minor="100")["id"]

    def hold(self, holder, *, tpm=0, conns=0, money=None, key=None, **more):
        needs = {
            "quotas": [{"name": "tpm", "units": tpm, "key": key}] if tpm else [],
            "pools": [{"name": "conns", "units": conns, "key": key}] if conns else [],
            "budgets": [{"name": "llm", "reserve": money}] if money else [],
        }
        wait = {"wait_ms": 1, "ttl_seconds": 3600, "idempotency": (holder, b"f"), "lease_seconds": 3600}
        who = {"scope_id": self.run, "holder": holder, "holder_session": "s"}
        return self.driver.do("holds.acquire", requirements=needs, **who, **(wait | more))

    def settle(self, held, **used):
        assert self.driver.do("holds.settle", hold_id=held["holdId"], token=held["token"], **used).status == 200
        self.driver.settle_due()

    def listed(self):
        """Return the holders that wait, by field. The space's list and the run's must agree."""
        pages = self.driver.ask("ops.waits").body, self.driver.ask("ops.run", scope_id=self.run).body
        in_space, in_run = ({field: page[field] for field in FIELDS if page.get(field)} for page in pages)
        assert in_space == in_run
        return in_space

    def alerts(self, after_ms=0):
        self.driver.apply(advance_ms=after_ms)
        return self.driver.ask("ops.attention")["attention"]

    def reasons(self, id_):
        return [reason["message"] for reason in self.driver.ask("ops.explain", id=id_)["reasons"]]


@pytest.fixture
def limits(driver):
    return Limits(driver)


def test_a_waiter_for_money_is_listed_explained_and_measured_with_exact_amounts(limits, driver):
    limits.hold("ann", money="0.8004")
    limits.hold("bob", money="0.3001")
    cat = limits.hold("cat", money="0.0001")

    bob, second = limits.listed()["waitingBudgets"]
    amounts = [bob[name] for name in ("budgetId", "amount", "available", "reserved", "currency")]
    assert amounts == [limits.budget, "0.3001", "0.1996", "0.8004", "USD"]
    assert (second["holdId"], second["position"], second["behind"]) == (cat["holdId"], 2, "bob")
    explained = driver.ask("ops.explain", id=cat["holdId"])
    assert (explained["kind"], explained["name"], explained["amount"]) == ("budget", "llm", "0.0001")
    assert limits.reasons(cat["waiterId"]) == [
        "1 waiter is ahead of it",
        "the budget has 0.1996 USD available and 0.8004 reserved; 0.1006 more must be freed before it is served",
    ]
    assert found(driver)["budget", "llm"].amounts["waiting"] == 2
    assert driver.ask("budgets.get", budget_id=limits.budget)["waiting"] == 2


def test_a_hold_in_two_queues_is_reported_only_where_it_is_blocked(limits):
    tokens = limits.hold("ann", tpm=10)
    limits.hold("bob", money="0.8")
    cat = limits.hold("cat", tpm=5, money="0.5")
    limits.settle(tokens, quotas=[{"name": "tpm", "units": 0}])
    dan = limits.hold("dan", tpm=1)

    listed = {field: [(one["holder"], one["position"]) for one in rows] for field, rows in limits.listed().items()}
    assert listed == {"waitingAllowances": [("dan", 2)], "waitingBudgets": [("cat", 1)]}
    assert limits.driver.ask("ops.explain", id=cat["waiterId"])["kind"] == "budget"  # the waiter for the quota
    assert limits.reasons(dan["holdId"]) == [
        "1 waiter is ahead of it, requesting 5 units in total; the first, 'cat', also waits for the budget 'llm'"
    ]
    assert [alert["message"] for alert in limits.alerts(60_000)] == [
        "'cat' has waited 1 minute for 0.50 USD of budget 'llm', which has 0.20 available, 0.80 reserved and 1 waiter."
    ]


def test_a_hold_is_a_lease_until_it_is_settled(limits, driver):
    held = limits.hold("ann", tpm=1, money="0.1", key="acme")
    limits.hold("bob", tpm=1, model="small")

    def leases():
        return [
            (one["kind"], one["name"]) for worker in driver.ask("ops.holders")["holders"] for one in worker["holds"]
        ]

    assert leases() == [("hold", "tpm[acme] + llm"), ("hold", "small")]
    assert driver.ask("ops.explain", id=held["holdId"])["reasons"][0]["code"] == "OWNED"
    limits.settle(held)
    assert leases() == [("hold", "small")]
    assert limits.reasons(held["holdId"]) == ["its state is SETTLED"]


def test_missing_units_include_the_quotas_debt(limits):
    limits.settle(limits.hold("ann", tpm=1), quotas=[{"name": "tpm", "units": 25}])
    bob = limits.hold("bob", tpm=2)
    (place,) = limits.listed()["waitingAllowances"]
    assert (place["free"], place["debt"]) == (0, 15)
    assert limits.reasons(bob["holdId"]) == [
        "the quota has 0 of 10 units left and a debt of 15; 17 more must refill before it is served"
    ]
    assert "0 of 10 free, a debt of 15 and 1 waiter" in limits.alerts(60_000)[0]["message"]


def test_the_waiter_of_a_key_names_its_resource_and_key(limits):
    limits.hold("ann", tpm=10, conns=1, key="acme")
    limits.hold("bob", tpm=1, key="acme")
    limits.hold("cat", conns=1, key="acme")
    (pool,), (quota,) = limits.listed().values()
    assert (quota["allowance"], quota["allowanceId"], quota["key"]) == ("tpm[acme]", limits.quota, "acme")
    assert (pool["permitId"], pool["key"], pool["heldBy"][0]["holder"]) == (limits.pool, "acme", "ann")


def test_a_resource_counts_the_waiters_of_its_keys(limits, driver):
    def waiting():
        views = (
            driver.ask("allowances.get", allowance_id=limits.quota),
            driver.ask("permits.get", permit_id=limits.pool),
        )
        measured = found(driver)["quota", "tpm"].amounts, found(driver)["pool", "conns"].amounts
        assert [one["waiting"] for one in views] == [one["waiting"] for one in measured]
        return [one["waiting"] for one in views]

    for key in ("a", "b", None):
        limits.hold(f"owns-{key}", tpm=10, conns=1, key=key)
        limits.hold(f"waits-{key}", conns=1, key=key, ttl_seconds=10)
    driver.do(
        "allowances.wait",
        allowance_id=limits.quota,
        scope_id=limits.run,
        holder="cat",
        units=1,
        ttl_seconds=10,
        key="a",
    )
    assert waiting() == [1, 3]
    assert driver.ask("permits.get", permit_id=limits.pool, key="a")["waiting"] == 1
    driver.advance(11_000)
    driver.apply()
    assert waiting() == [0, 0]


def test_all_keys_of_a_resource_share_one_alert_of_each_kind(limits, driver, monkeypatch):
    for key in "abc":
        limits.hold(f"owns-{key}", conns=1, key=key)
        limits.hold(f"waits-{key}", conns=1, key=key)
        driver.do("allowances.cool-down", allowance_id=limits.quota, seconds=600, key=key)
        limits.hold(f"paused-{key}", tpm=1, key=key)
        driver.advance(1)
    alerts = limits.alerts(61_000)
    assert [(one["kind"], one["name"], one["count"]) for one in alerts] == [
        ("STARVED", "conns[a]", 3),
        ("COOLDOWN", "tpm[a]", 3),
    ]
    assert alerts[0]["message"].endswith("2 other keys are also affected.")
    monkeypatch.setattr(key_alerts, "WAITERS_MAX", 2)
    assert driver.ask("ops.attention")["partial"]


def test_keys_are_counted_instead_of_measured(limits, driver):
    before = set(found(driver))
    for key in "abc":
        limits.hold(key, tpm=1, conns=1, key=key)
    measured = found(driver)
    assert set(measured) == before
    assert measured["quota", "tpm"].amounts["keys"] == measured["pool", "conns"].amounts["keys"] == 3
    assert utilization.count(now(driver)) == len(measured)


@pytest.mark.parametrize("on_expiry", ["RELEASE", "CHARGE"])
def test_hold_expiry_is_a_loss_and_keeps_the_lost_holder_alert(limits, driver, on_expiry):
    driver.do("claims.acquire", key="k", scope_id=limits.run, holder="ann", holder_session="s", lease_seconds=1)
    limits.hold("ann", money="0.1", lease_seconds=2, on_expiry=on_expiry)
    assert [(one["kind"], one["holder"]) for one in limits.alerts(3_000)] == [("LOST", "ann")]
    losses = driver.ask("ops.history", kind="LOSS")["history"]
    assert [event["type"] for event in losses] == ["hold.expired", "claim.lapsed"]
