"""The page of a batch's run shows what its loop has reported."""

from playwright.sync_api import Browser, expect

import runstate.testing
from tests.console.screen import screen
from tests.console.swarm import HOSTILE
from tests.sdk.support.workers import serving


def test_run_of_a_batch_shows_its_rows_and_its_spending(browser: Browser) -> None:
    with runstate.testing.server() as server, screen(browser, server.url) as console:
        client = server.client()
        grade = client.queue("grade", client.budget(HOSTILE, lambda number: number, reserve="0.25", limit=5))
        with serving(client):
            rows = list(grade.map([1, 2, float("nan")], name="reviews-v1", total=5))
        console.sign_in(server.api_key)
        console.open("runs", rows[-1].job.status().run_id)
        expect(console.heading).to_contain_text("reviews-v1")
        for text in ("3/5 rows, 1 failed", f"{HOSTILE} 0.5000 of about 1.00 USD", "its loop ended"):
            expect(console.main.locator(".batch")).to_contain_text(text)
