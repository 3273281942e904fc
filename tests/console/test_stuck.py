"""Stuck tasks. This uses the in-memory server, whose clock the test can advance."""

from playwright.sync_api import Browser, expect

import runstate.testing
from chaos.harness.http import call
from tests.console.screen import screen
from tests.console.swarm import Swarm


def test_a_task_that_takes_far_too_long_is_told_everywhere(browser: Browser) -> None:
    with runstate.testing.server() as server:

        def do(method: str, path: str, body: object = None) -> dict[str, object]:
            reply = call(server.url, method, f"/v1/spaces/{server.space_id}{path}", body, key=server.api_key)
            assert reply.status < 300, reply
            return reply.body

        swarm = Swarm(do)
        swarm.runs["verify"] = str(do("PUT", "/runs/verify", {})["id"])
        swarm.queues["verify"] = str(do("POST", "/mailboxes", {"name": "verify"})["id"])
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
            expect(console.page.get_by_role("button", name="checker-4: task globex")).to_have_class("seg stuck")
