"""Stuck tasks and throughput. This uses the in-memory server, whose clock the test can advance."""

import re

from playwright.sync_api import Browser, expect

import runstate.testing
from tests.console.screen import screen
from tests.console.swarm import empty_swarm


def test_stuck_task_is_flagged_in_every_view(browser: Browser) -> None:
    with runstate.testing.server() as server:
        swarm = empty_swarm(server, run="verify", queue="verify")
        for firm in ("acme", "hooli", "stark", "wonka", "tyrell"):
            swarm.submit(firm, "verify", "verify")
            given = swarm.admit("checker-1", "verify", "verify")
            server.advance(20)
            swarm.settle(given)
        stuck = swarm.submit("globex", "verify", "verify")
        swarm.admit("checker-4", "verify", "verify")
        server.advance(1100)

        with screen(browser, server.url) as console:
            console.sign_in(server.api_key)
            expect(console.heading).to_have_text("1 alert")
            console.page.get_by_role("link", name="globex may be stuck").click()
            expect(console.heading).to_contain_text("globex stuck")
            expect(console.main).to_contain_text("Possibly stuck:")
            expect(console.main).to_contain_text("Typical duration20 s")
            assert stuck in console.page.url
            console.open("runs", swarm.runs["verify"])
            expect(console.main).to_contain_text("globex may be stuck")
            expect(console.page.get_by_role("button", name="checker-4: job globex")).to_have_class("seg stuck")


def test_a_queue_names_jobs_that_need_a_durable_worker(browser: Browser) -> None:
    with runstate.testing.server() as server:
        swarm = empty_swarm(server, run="verify", queue="verify")
        swarm.submit("acme", "verify", "verify")
        job = swarm.admit("checker-1", "verify", "verify")
        step = {"token": job["token"], "format": 1, "records": [{"number": 1, "kind": "step", "body": "{}"}]}
        swarm.do("POST", f"/messages/{job['messageId']}/steps", step)
        server.advance(3_600)  # the lease expires
        server.advance(60)

        with screen(browser, server.url) as console:
            console.sign_in(server.api_key)
            console.open("queues")
            expect(console.main).to_contain_text("1 waiting for a free worker with durable=True")
            swarm.submit("globex", "verify", "verify")
            swarm.admit("checker-2", "verify", "verify")
            console.page.reload()
            expect(console.main).to_contain_text("its workers have skipped jobs of history format 1")


def test_results_of_once_are_not_counted_as_completed_jobs(browser: Browser) -> None:
    with runstate.testing.server() as server:
        swarm = empty_swarm(server, run="verify", queue="verify")
        server.client(run="verify").once(lambda company: company, name="plan")("acme")
        server.advance(600)
        swarm.submit("acme", "verify", "verify")
        swarm.settle(swarm.admit("checker-1", "verify", "verify"))
        server.advance(360)

        with screen(browser, server.url) as console:
            console.sign_in(server.api_key)
            expect(console.main).to_contain_text(re.compile("Jobs completed per minute, last [67] minutes"))
