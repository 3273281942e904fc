"""Live updates, pausing, sign-in, and losing the connection to the node."""

from playwright.sync_api import Browser, expect

from chaos.harness.cluster import Cluster, Space
from tests.console.screen import Screen, screen
from tests.console.swarm import Swarm


def test_view_updates_live(console: Screen, swarm: Swarm) -> None:
    first = swarm.claim("lock", "runner-1", "nightly-eval")
    console.open("claims", swarm.runs["nightly-eval"], "lock")
    expect(console.main).to_contain_text("Held by runner-1")
    swarm.do("POST", "/claims/lock/release", {"token": first["token"]})
    swarm.claim("lock", "runner-2", "nightly-eval")
    expect(console.main).to_contain_text("Held by runner-2")


def test_feed_updates_unless_hovered_or_paused(console: Screen, swarm: Swarm) -> None:
    console.open("events")
    feed = console.page.locator("#feed")
    swarm.claim("one", "runner-1", "nightly-eval")
    expect(feed.locator(".ev").first).to_contain_text("claim.acquired one")
    feed.hover()
    swarm.claim("two", "runner-1", "nightly-eval")
    expect(console.button("Show 1 new")).to_be_visible()
    expect(feed).not_to_contain_text("two")
    console.button("Show 1 new").click()
    expect(feed.locator(".ev").first).to_contain_text("two")
    console.page.mouse.move(5, 5)
    console.page.keyboard.press("p")
    expect(console.button("Paused")).to_be_visible()
    swarm.claim("three", "runner-1", "nightly-eval")
    expect(console.button("Show 1 new")).to_be_visible()
    console.page.keyboard.press("p")
    expect(feed.locator(".ev").first).to_contain_text("three")


def test_an_event_that_arrives_while_the_feed_is_loading_is_shown(console: Screen, swarm: Swarm) -> None:
    console.page.evaluate("""async () => {
        const [original, loaded] = [fetch, new Promise((resolve) => (window.finishLoading = resolve))];
        window.stream = (await import('./console/lib/event_stream.js')).stream;
        window.fetch = async (path, options) => {
            const response = await original(path, options);
            if (path.includes('/events?')) await ((window.isLoading = true) && loaded);
            return response;
        };
        location.hash = '#/events';
    }""")
    console.page.wait_for_function("() => window.isLoading && stream.open")
    swarm.claim("meanwhile", "runner-1", "nightly-eval")
    console.page.wait_for_function("() => stream.recent.some((event) => event.payload.key === 'meanwhile')")
    console.page.evaluate("finishLoading()")
    expect(console.page.locator("#feed")).to_contain_text("claim.acquired meanwhile")


def test_empty_space_shows_get_started_until_its_first_run(browser: Browser, cluster: Cluster) -> None:
    empty = cluster.space("empty")
    with screen(browser, cluster.nodes[0].url) as console:
        console.sign_in(empty.key)
        expect(console.heading).to_have_text("Get started")
        expect(console.main).to_contain_text(f"export RUNSTATE_SPACE_ID={empty.id}")
        empty.do(cluster.nodes[0], "PUT", "/runs/first", {})
        expect(console.heading).to_have_text("No alerts")


def test_api_key_stays_out_of_urls_and_is_cleared_on_sign_out(browser: Browser, cluster: Cluster, space: Space) -> None:
    with screen(browser, cluster.nodes[0].url) as console:
        console.accepted.append("status of 401")
        addresses: list[str] = []
        console.page.on("request", lambda request: addresses.append(request.url))
        console.page.goto(f"{console.url}/console")
        console.page.get_by_label("API key", exact=True).fill("rsk_of-nobody")
        console.page.keyboard.press("Enter")
        expect(console.page.get_by_role("alert")).to_contain_text("Invalid API key.")
        console.sign_in(space.key)
        console.page.reload()
        console.heading.wait_for()
        console.button("Sign out").click()
        expect(console.page.get_by_label("API key", exact=True)).to_be_focused()
        assert console.page.evaluate("sessionStorage.length") == 0
        assert console.page.evaluate("Object.keys(localStorage).length") == 0
        assert not any(space.key in address for address in [*addresses, console.page.url])


def test_shows_an_outage_and_reconnects(console: Screen, cluster: Cluster, swarm: Swarm) -> None:
    node = cluster.nodes[0]
    console.accepted += ["ERR_CONNECTION", "ERR_INCOMPLETE", "ERR_EMPTY", "status of 503"]
    console.open("runs", swarm.runs["market-map-q3"])
    node.program.kill()
    expect(console.page.get_by_role("alert")).to_contain_text("This node is not responding.")
    expect(console.heading).to_contain_text("market-map-q3")  # the old content stays
    console.button("Cancel run…").click()
    console.expect_toast("Cannot make changes while disconnected.")
    cluster.restart([node])
    expect(console.page.get_by_role("alert")).to_be_hidden()
    expect(console.button("Live")).to_be_visible()
