"""Spending, holds and keys. This uses the in-memory server, whose clock the test can advance."""

from contextlib import suppress

from playwright.sync_api import Browser, expect

import runstate.testing
from tests.api.support.busy_meter import busy_meter
from tests.console.screen import PHONE, screen
from tests.console.swarm import empty_swarm


def test_capacity_run_and_events_show_spending_and_what_holds_wait_for(browser: Browser) -> None:
    with runstate.testing.server() as server, screen(browser, server.url) as console:
        console.sign_in(server.api_key)
        rows = console.main.locator("table.spending tbody tr")
        spent = [
            "large10.50 USD11\u202f200300",
            "small0.0004 USD190040",
            "nightly / crawl10.50 USD11\u202f200300",
            "nightly0.0004 USD190040",
        ]
        with busy_meter(server) as nightly:
            console.open("capacity")
            expect(rows).to_have_text(spent)
            for text in ("0 of 1 in use, 1 key, 1 waiter", "bob for acme", "A debt of 500", "cat12.0001"):
                expect(console.main).to_contain_text(text)

            console.open("runs", nightly)
            expect(console.main).to_contain_text("Spent 10.5004 USD.")
            expect(console.main).to_contain_text("cat is waiting for 12.0001 USD of budget openai: 9.4996 available")
            console.page.get_by_role("tab", name="Spending").click()
            expect(rows).to_have_text(spent)

            unnamed = server.client().scopes.create(parent_id=nightly)
            console.open("runs", unnamed.id, query="tab=spending")
            expect(console.main).to_contain_text("This run has no name, so its charges count for nightly.")

        server.advance(3601)
        console.open("events")
        expect(console.main.locator(".ev.bad", has_text="hold.expired")).to_contain_text("ann")
        expect(console.main).to_contain_text("ann, 1\u202f500 units used of 100 taken")
        expect(console.main).to_contain_text("ann, small, 0.0004 USD")
        expect(console.main).to_contain_text("cat, up to 12.01 USD")

        console.page.set_viewport_size(PHONE)
        console.open("runs", nightly, query="tab=spending")
        expect(rows).to_have_text(spent)
        assert console.overflow() <= 0


def test_split_budgets_show_their_keys_and_estimates_and_a_key_gets_its_own_limit(browser: Browser) -> None:
    with runstate.testing.server() as server, screen(browser, server.url) as console:
        swarm, usd = empty_swarm(server, run="service", queue="q"), {"currency": "USD", "scale": 2}
        monthly = {"name": "customers", "limitMinor": "10000", "byTag": "customer", "resetEvery": "MONTH"}
        customers = swarm.do("POST", "/budgets", usd | monthly)["id"]
        swarm.do("POST", "/budgets", usd | {"name": "requests", "limitMinor": "8000", "perRun": True})
        for customer, amount, pricing in (
            ("acme", "60", {"priceList": "prices 1 (PyPI)"}),
            ("hooli", "70", {"priceList": "prices 2 (npm)", "estimated": True}),
        ):
            child = {"parentId": swarm.runs["service"], "key": f"req-{customer}", "tags": {"customer": customer}}
            run, names = swarm.do("POST", "/scopes", child)["id"], ("customers", "requests")
            needs = {"budgets": [{"name": name, "reserve": "1"} for name in names]}
            body = {"scopeId": run, "holder": "w", "holderSession": "s", "model": "large", "requirements": needs}
            held, charges = swarm.do("POST", "/holds", body), [{"name": name, "amount": amount} for name in names]
            swarm.do("POST", f"/holds/{held['holdId']}/settle", {"token": held["token"], "budgets": charges} | pricing)
        console.sign_in(server.api_key)
        expect(console.main).to_contain_text("100.00 USD per month by customer; hooli spent 70.00")
        expect(console.main.locator(".mini i.warn")).to_have_count(0)

        console.open("runs", run)
        expect(console.main).to_contain_text("Spent 70.00 USD of customers and 70.00 USD of requests.")
        expect(console.main).to_contain_text("70.00 of 80.00 USD spent in this run")
        console.main.locator(".run-budgets a").click()
        keys = console.main.locator(".budget-keys tbody tr")
        expect(keys).to_have_text(["req-hooli70.000.0010.0080.00Set limit…"])
        console.main.get_by_label("Find a key").fill("req-acme")
        expect(keys).to_have_text(["req-acme60.000.0020.0080.00Set limit…"])

        console.open("capacity", query="find=customers")
        console.main.locator(f"[data-key={customers}] summary").click()
        expect(keys).to_contain_text(["hooli70.00", "acme60.00"])
        expect(console.main).to_contain_text("Spent by all keys130.00 USD")
        console.main.get_by_label("Find a key").fill("initech")
        expect(keys).to_contain_text(["initech unused"])
        console.button("Set limit…").click()
        console.dialog.get_by_label("New limit in USD").fill("500")
        console.dialog_button("Set limit").click()
        expect(keys).to_contain_text(["initech own limit0.000.00500.00500.00"])
        console.page.set_viewport_size(PHONE)
        assert console.overflow() <= 0
        console.button("Use default…").click()
        console.dialog_button("Use default").click()
        console.expect_toast("Limit of initech in customers changed to 100.00 USD.")
        console.button("Change limit…").click()
        console.dialog.get_by_label("New limit in USD").fill("90")  # less than the keys have spent together
        console.dialog_button("Change limit").click()
        console.expect_toast("changed to 90.00 USD per month by customer.")

        console.open("spending", query=f"by=model&budget={customers}")
        expect(console.main.locator("tbody tr")).to_have_text(
            ["largeprices 1 (PyPI)prices 2 (npm)130.00 USD70.00 USD2––"]
        )
        console.open("events")
        expect(console.main.locator(".ev", has_text="budget.key-limit-changed")).to_contain_text(
            ["customers[initech] default limit", "customers[initech] limit 500.00 USD"]
        )


def test_shows_the_keys_at_their_cap_and_the_bill_of_the_previous_period(browser: Browser) -> None:
    with runstate.testing.server() as server, screen(browser, server.url) as console:
        rs = server.client()
        ask = rs.budget("plan", reserve=0.20, cost=float, limit=0.50, per="day", by="customer")(lambda cost: cost)
        for customer, cost in (("acme", 0.35), ("acme", 0), ("globex", 0.0004)):
            with runstate.use(rs.child("request", tags={"customer": customer})), suppress(runstate.BudgetExceededError):
                ask(cost)
        console.sign_in(server.api_key)
        expect(console.main).to_contain_text("2 keys, 1 at cap")
        console.open("capacity")
        console.main.locator("summary", has_text="1 at cap").click()
        expect(console.main.locator(".budget-keys tbody tr")).to_contain_text(["acme at cap0.35", "globex0.0004"])
        console.open("events")
        expect(console.main.locator(".ev", has_text="budget.key-refused")).to_contain_text(
            "needed 0.20 USD, spent 0.35"
        )

        report = rs.budgets.spending("plan")
        console.accepted.append("status of 409")
        console.open("spending", query=f"by=tag&tag=customer&budget={report['budgetId']}&period=previous")
        expect(console.main.locator(".banner")).to_contain_text("has no record of a period before")
        server.advance(86_400)
        console.open("spending", query="by=tag&tag=customer&period=previous")
        expect(console.main.locator("tbody tr")).to_contain_text(["acmeplan0.35 USD", "globexplan0.0004 USD"])
        expect(console.main.locator(".period")).to_contain_text(["plan: 0.3504 USD from"])
        expect(console.main.locator(".period")).to_contain_text([f"until {str(report['end'])[:10]} UTC"])
