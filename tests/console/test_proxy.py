"""The console behind nginx, with default settings and under a prefix."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, expect

from chaos.harness.cluster import Cluster, Space
from chaos.harness.ports import free_addresses
from tests.console.screen import screen
from tests.console.swarm import Swarm
from tests.nginx.server import serving


@pytest.fixture(scope="module")
def proxy(cluster: Cluster) -> Iterator[str]:
    node = cluster.urls[0]
    locations = f"""
        location / {{ proxy_pass {node}; }}
        location /coord/ {{ proxy_pass {node}/; }}
        location /down/ {{ proxy_pass {node}/; }}
        location /down/v1/spaces/ {{ proxy_pass http://{free_addresses(1)[0]}; }}
    """
    with serving(locations) as nginx:
        yield nginx.url


@pytest.mark.parametrize("prefix", ["", "/coord"])
def test_events_arrive_and_the_right_claim_is_revoked(
    browser: Browser, proxy: str, prefix: str, space: Space, swarm: Swarm
) -> None:
    key = f"src{prefix}//main.py"
    with screen(browser, proxy + prefix) as console:
        console.page.add_init_script("delete Crypto.prototype.randomUUID")  # as on another host without TLS
        console.sign_in(space.key)
        console.page.goto(f"{console.url}/console/#/events")
        expect(console.page).to_have_url(f"{console.url}/console#/events")
        console.open("events")
        similar = swarm.claim(key.replace("//", "/"), "writer-1", "report")
        swarm.claim(key, "writer-2", "report")
        expect(console.page.locator("#feed")).to_contain_text(f"claim.acquired {key}")

        console.open("claims", swarm.runs["report"], key)
        console.button("Force release…").click()
        console.dialog.get_by_role("textbox").fill(key)
        console.dialog_button("Force release").click()
        console.expect_toast(f"Claim {key} revoked from writer-2.")
        held = swarm.do("GET", f"/claims?scopeId={swarm.runs['report']}")["claims"]
        assert [claim["key"] for claim in held if claim["key"] in (key, similar["key"])] == [similar["key"]]


def test_an_error_page_of_the_proxy_counts_as_no_response(browser: Browser, proxy: str, space: Space) -> None:
    with screen(browser, f"{proxy}/down") as console:
        console.accepted.append("status of 502")
        console.sign_in(space.key)
        expect(console.main).to_contain_text("The node did not respond.")
