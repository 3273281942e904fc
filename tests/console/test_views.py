"""Every view shows the sample data correctly, on a desktop and a phone, in the light and dark themes."""

import pytest
from playwright.sync_api import Browser, expect

from chaos.harness.cluster import OPERATOR_KEY, Cluster, Space
from tests.console.conftest import swarm_in
from tests.console.screen import Screen, screen
from tests.console.swarm import CAUSE, Swarm

# Each view's route, with names in place of IDs, and the text that it must contain.
VIEWS: dict[str, list[str]] = {
    "": [
        "Lease expired for worker reader-7",
        "It held claim company:globex; checker-4 took over.",
        "Budget llm-spend is 94% spent or reserved",
        "441.1804 spent and 29.8996 reserved of 500.00 USD.",
        "Queue enrich has 3 dead letters",
        "“provider returned 429”",
        "checker-4 took over from reader-7, generation 3",
        "5 of 5 in use, 2 waiters",
        "412 of 600 per day",
        "28.92 USD available",
        "4 / 7",
    ],
    "runs": ["market-map-q3", "discover", "market-map-q2", "cancelled"],
    "runs/market-map-q3": [
        "Status: 3 jobs remaining: 1 running, 2 pending.",
        (
            "reader-6 is waiting for 1 unit of pool browser: 0 of 5 available, "
            "held by reader-3 (2) and reader-9 (3); queue position 1."
        ),
        "probe-1 is waiting for 2 units of pool browser",
        "writer-2 and writer-1 are waiting at barrier report-ready: 2 of 3 arrived, 1 remaining.",
    ],
    "runs/market-map-q3?tab=tasks": ["verify:globex-revenue", "checker-4", "page:hooli/jobs", "pending"],
    "runs/market-map-q3?tab=workers": ["reader-9", "3 units of pool browser", "job verify:globex-revenue"],
    "runs/market-map-q3?tab=meeting": [
        "Completed by planner-1. All callers receive the stored result.",
        "2 of 3 arrived",
    ],
    "tasks/verify:globex-revenue": [
        "Attempt 3 on checker-4",
        "ReadTimeout: filings.example, 30 s",
        "reader-11 lease expired",
        '"company": "verify:globex-revenue"',
    ],
    "tasks/page:hooli/jobs": ["Not started:", "browser"],
    "claims/verify/company:globex": [
        "Held by checker-4",
        "Fencing generation 3",
        "reader-7 lease expired",
        "scout-4 released",
    ],
    "queues": ["2 ready, 1 in flight, 3 dead letters.", "inbox (strict FIFO)", "browser"],
    "queues/enrich": [CAUSE, "umbrella", "tyrell", "Requeue 2…"],
    "capacity": [
        "5 of 5 in use, 2 waiters",
        "No units are granted until the cooldown ends",
        "441.1804 USD",
        "0 of 24 jobs outstanding",
    ],
    "spending": ["market-map-q3 / profile", "441.1804 USD"],
    "storage": ["Largest consumers"],
    "events?kind=cap": ["budget.settled llm-spend scout-2, 441.1804 USD"],
    "events": ["once.completed", "claim.acquired", "market-map-q3"],
    "cluster": ["Healthy", "Leader n1", "survives a crash, but not the loss of the disk"],
}


@pytest.fixture(scope="module")
def space(cluster: Cluster) -> Space:
    """A separate space, so that other test modules do not affect the totals."""
    return cluster.space("seen")


@pytest.fixture(scope="module")
def swarm(space: Space) -> Swarm:
    return swarm_in(space)


def where(view: str, swarm: Swarm) -> tuple[list[str], str]:
    """The path and query of a view, with ids for names."""
    path, _, query = view.partition("?")
    kind, _, name = path.partition("/")
    if kind == "claims":
        run, _, key = name.partition("/")
        return [kind, swarm.runs[run], key], query
    ids = {"runs": swarm.runs, "tasks": swarm.tasks, "queues": swarm.queues}.get(kind, {})
    return [kind, ids[name]] if name else [kind], query


def test_every_view_shows_the_sample_data(console: Screen, swarm: Swarm) -> None:
    for view, texts in VIEWS.items():
        path, query = where(view, swarm)
        console.open(*path, query=query)
        for text in texts:
            expect(console.main, view).to_contain_text(text)


def test_tables_stay_within_their_columns_in_windows_of_any_width(console: Screen) -> None:
    beyond = """() => Math.max(...[...document.querySelectorAll("main table")].map(
        (table) => table.getBoundingClientRect().right - table.parentElement.getBoundingClientRect().right))"""
    console.open("")
    for width in (1000, 1100, 1200, 1300, 1400):
        console.page.set_viewport_size({"width": width, "height": 800})
        assert console.page.evaluate(beyond) < 1, width


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
def test_every_view_fits_a_phone(browser: Browser, cluster: Cluster, space: Space, swarm: Swarm, dark: bool) -> None:
    with screen(browser, cluster.nodes[0].url, phone=True, dark=dark) as console:
        console.sign_in(space.key)
        ground = console.page.evaluate("getComputedStyle(document.body).backgroundColor")
        assert ground == ("rgb(16, 20, 21)" if dark else "rgb(248, 249, 249)")
        for view in VIEWS:
            path, query = where(view, swarm)
            console.open(*path, query=query)
            assert console.overflow() <= 0, view


def test_timeline_shows_takeovers(console: Screen, swarm: Swarm) -> None:
    console.open("runs", swarm.runs["market-map-q3"])
    hop = console.page.get_by_role("img", name="Takeover: checker-4 from reader-7, claim company:globex, generation 3")
    gained = console.page.get_by_role("button", name="checker-4: claim company:globex, generation 3")
    arrow, bar = hop.bounding_box(), gained.bounding_box()
    assert arrow
    assert bar
    tip_y = arrow["y"] + (0 if "up" in (hop.get_attribute("class") or "") else arrow["height"])
    assert bar["y"] < tip_y < bar["y"] + bar["height"]  # checker-4 also has an earlier bar, on another track
    lost = console.page.get_by_role("button", name="reader-7: claim company:globex, generation 2")
    expect(lost).to_have_class("seg lost")
    lost.focus()
    expect(console.page.locator("#tip")).to_contain_text("lease expired")


def test_a_lost_lease_that_was_taken_over_is_only_a_warning(console: Screen) -> None:
    expect(console.main.locator(".alert", has_text="worker reader-7")).to_have_class("row alert warn")


def test_events_are_found_by_kind_run_and_text(console: Screen, swarm: Swarm) -> None:
    console.open("events")
    rows = console.page.locator("#feed .ev")
    console.page.get_by_text("Takeovers").click()
    expect(rows).to_have_count(2)
    console.page.get_by_placeholder("Key, worker or type").fill("globex-rev")
    expect(rows).to_have_count(1)
    assert "kind=take" in console.page.url  # the URL of a filtered view can be shared
    console.open("events", query=f"run={swarm.runs['nightly-eval']}")
    expect(rows).to_have_count(1)


def test_operator_key_reveals_disk_space_and_the_audit_log(console: Screen) -> None:
    console.open("cluster")
    console.accepted.append("status of 401")
    for key, answer in (("rsop_of-nobody", "Invalid operator key."), (OPERATOR_KEY, "Free disk space")):
        console.page.get_by_label("Operator key").fill(key)
        console.page.keyboard.press("Enter")
        expect(console.main).to_contain_text(answer)
    expect(console.main).to_contain_text("budgets.create")
    expect(console.main).to_contain_text("name llm-spend, currency USD")
