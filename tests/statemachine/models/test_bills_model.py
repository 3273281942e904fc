"""Compare the spending reports of the current and the previous period with a list of dated charges."""

from collections import Counter
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from random import Random

import msgspec

from runstate_api.cli.export.budget_lines import spending_lines
from runstate_statemachine.primitives.budgets.state import BUDGETS
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver
from tests.tiers import seeds

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
CUSTOMERS = ("acme", "globex", "hooli")
AMOUNTS = ("0", "0.0004", "0.023", "1.230000000001")
RESERVED = "0.40"


def next_start(every, ms):
    day = datetime.fromtimestamp(ms // DAY_MS * 86_400, UTC) + timedelta(days=1)
    while not {"DAY": True, "WEEK": day.weekday() == 0, "MONTH": day.day == 1}[every]:
        day += timedelta(days=1)
    return int(day.timestamp()) * 1000


class Bills:
    """A budget, and its model: when each period started, and what each customer was charged in it."""

    def __init__(self, random):
        self.random, self.driver = random, Driver(checked=False, reload_every=7)
        self.every, self.split = random.choice(["DAY", "WEEK", "MONTH"]), random.random() < 0.5
        self.service = self.driver.do("scopes.create", name="service")["id"]
        self.budget = self.create()
        self.starts, self.spent = [self.driver.wall_ms], [Counter()]
        self.runs, self.active, self.expired = {}, [], []
        self.reported = {}  # by `budget.reset`
        self.was_endless = False

    def create(self):
        settings = {"currency": "USD", "scale": 2, "limit_minor": "100000", "reset_every": self.every}
        settings |= {"by_tag": "customer"} if self.split else {}
        return self.driver.do("budgets.create", name=f"llm-{len(self.driver.log)}", **settings)["id"]

    def reserve(self, **more):
        customer = self.random.choice(CUSTOMERS)
        if customer not in self.runs:
            child = {"parent_id": self.service, "key": str(len(self.driver.log)), "tags": {"customer": customer}}
            self.runs[customer] = self.driver.do("scopes.create", **child)["id"]
        request = {"budget_id": self.budget, "scope_id": self.runs[customer], "holder": "w", "amount": RESERVED}
        return customer, self.driver.do("budgets.reserve", **request, **more)["reservationId"]

    def pay(self, reservation):
        amount = self.random.choice(AMOUNTS)
        request = {"budget_id": self.budget, "reservation_id": reservation, "work_key": "k", "final": True}
        assert self.driver.do("budgets.settle", amount=amount, **request).status == 200
        return Decimal(amount)

    def end(self):
        return None if self.every == "NEVER" else next_start(self.every, self.driver.wall_ms)

    def advance(self, ms):
        target = self.driver.wall_ms + ms
        while (end := self.end()) is not None and end <= target:
            self.starts.append(end)
            self.spent.append(Counter())
            self.driver.advance(end - self.driver.wall_ms)
        self.driver.advance(target - self.driver.wall_ms)
        self.driver.apply()
        for _, (_, type_, _, _, _, payload) in self.driver.applied.events:
            if type_ == "budget.reset":
                event = msgspec.json.decode(payload)
                self.reported[event["periodEnded"]] = event["spent"]

    # ------------------------------------------------------------------ steps

    def call(self):
        customer, reservation = self.reserve()
        self.spent[-1][customer] += self.pay(reservation)

    def begin_call(self):
        self.active.append(self.reserve())

    def end_call(self):
        if self.active:
            customer, reservation = self.active.pop()
            self.spent[-1][customer] += self.pay(reservation)

    def crash(self):
        customer, reservation = self.reserve(settle_by=time_text(self.driver.wall_ms + 1), on_expiry="CHARGE")
        self.advance(1)
        self.spent[-1][customer] += Decimal(RESERVED)
        self.expired.append((customer, reservation, len(self.starts), self.driver.wall_ms))

    def correct(self):
        if self.expired:
            customer, reservation, period, at_ms = self.expired.pop()
            if self.driver.wall_ms < at_ms + 6 * DAY_MS:
                difference = self.pay(reservation) - Decimal(RESERVED)
                self.spent[-1][customer] += difference if period == len(self.starts) else max(difference, 0)

    def purge(self):
        if self.runs and not self.active:
            run = self.runs.pop(self.random.choice(sorted(self.runs)))
            self.driver.do("scopes.complete", scope_id=run)
            assert self.driver.do("purges.create", scope_id=run).status < 300
            for _ in range(5):
                self.advance(1)

    def wait(self):
        until_reset = (self.end() or self.driver.wall_ms + DAY_MS) - self.driver.wall_ms
        just_before = max(until_reset - 9, 0)
        self.advance(self.random.choice([HOUR_MS, 3 * DAY_MS, 40 * DAY_MS, until_reset, until_reset, just_before]))

    def change_period(self):
        self.every = self.random.choice(["DAY", "WEEK", "MONTH", "NEVER"])
        self.driver.do("budgets.change", budget_id=self.budget, reset_every=self.every)

    def move(self):
        """Export the budget, and import it some time later."""
        if self.active:
            return
        view = self.driver.first.view(self.driver.space, b"")
        lines = list(spending_lines(view, view.rows(BUDGETS)[self.budget]))
        self.driver.do("budgets.delete", budget_id=self.budget)
        self.advance(self.random.choice([1, DAY_MS, 40 * DAY_MS]))
        self.budget, self.expired, self.reported = self.create(), [], {}
        for line in lines * 2:  # an interrupted import repeats a line
            body = {name: value for name, value in line.items() if name not in ("type", "name")}
            assert self.driver.do("budgets.restore-spending", budget_id=self.budget, **body).status == 200

    # ------------------------------------------------------------------ checks

    def check(self):
        self.check_period("current", self.spent[-1], self.starts[-1], self.end())
        if len(self.starts) == 1:
            assert self.driver.ask("spending.list", budget_id=self.budget, period="previous").code == "CONFLICT"
            return
        self.check_period("previous", self.spent[-2], self.starts[-2], self.starts[-1])
        if (reported := self.reported.get(time_text(self.starts[-1]))) is not None:
            assert Decimal(reported) == self.spent[-2].total()

    def check_period(self, period, spent, start, end):
        for grouping in ({"by": "run"}, {"by": "model"}, {"by": "tag", "tag": "customer"}):
            page = self.driver.ask("spending.list", budget_id=self.budget, period=period, **grouping)
            rows, (stated,) = page["spending"], page["periods"]
            assert (stated["start"], stated["end"]) == (time_text(start), end and time_text(end))
            assert sum(Decimal(row["amount"]) for row in rows) == Decimal(stated["total"]) == spent.total()
            assert all(row["kind"] != "UNTRACKED" for row in rows)
        listed = Counter({row.get("name", row["kind"]): Decimal(row["amount"]) for row in rows})
        if "incomplete" in stated:  # values of a period without an end can become idle
            assert listed["IDLE_TAGS"]
            assert self.was_endless
        else:
            assert listed == spent


@seeds(range(40))
def test_bills_match_the_charges_of_their_period(seed):
    random = Random(seed)
    bills = Bills(random)
    steps = [bills.begin_call, bills.end_call, bills.end_call, bills.crash, bills.correct, bills.purge, bills.move]
    steps += [bills.call, bills.wait] * 3 + [bills.change_period] * (seed % 2)
    for _ in range(70):
        random.choice(steps)()
        bills.was_endless |= bills.every == "NEVER"
        bills.check()
