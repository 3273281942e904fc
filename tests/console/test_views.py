"""Every view says what is true of the swarm, on a desk and on a phone, light and dark."""

import pytest
from playwright.sync_api import Browser, expect

from chaos.harness.cluster import OPERATOR_KEY, Cluster, Space
from tests.console.conftest import swarm_in
from tests.console.screen import Screen, screen
from tests.console.swarm import CAUSE, Swarm

# A view, by names of the swarm, and what must stand in it.
VIEWS: dict[str, list[str]] = {
    "": [
        "reader-7 stopped renewing",
        "It held claim company:globex; checker-4 took over.",
        "Budget llm-spend is 94 % committed",
        "441.1804 spent and 29.8996 reserved of 500.00 USD.",
        "3 messages of queue enrich are dead",
        "“provider returned 429”",
        "checker-4 took over from reader-7, generation 3",
        "5 of 5 held, 2 wait",
        "412 of 600 per day",
        "28.92 USD left",
    ],
    "runs": ["market-map-q3", "4 / 7", "market-map-q2", "cancelled"],
    "runs/market-map-q3": [
        "Why is it not done? 3 tasks are left: 1 run, 2 wait.",
        "reader-6 waits for 1 of pool browser: 0 of 5 free, held by reader-3 (2) and reader-9 (3); first in line.",
        "probe-1 waits for 2 of pool browser",
        "writer-2 and writer-1 wait at barrier report-ready: 2 of 3 arrived, 1 missing.",
    ],
    "runs/market-map-q3?tab=tasks": ["verify:globex-revenue", "checker-4", "page:hooli/jobs", "pending"],
    "runs/market-map-q3?tab=workers": ["reader-9", "3 of pool browser", "task verify:globex-revenue"],
    "runs/market-map-q3?tab=meeting": ["Ran once, by planner-1; everybody gets its result.", "2 of 3 arrived"],
    "tasks/verify:globex-revenue": [
        "Attempt 3 on checker-4",
        "ReadTimeout: filings.example, 30 s",
        "reader-11 lease lost",
        '"company": "verify:globex-revenue"',
    ],
    "tasks/page:hooli/jobs": ["Why does it not start?", "browser"],
    "claims/verify/company:globex": [
        "Held by checker-4",
        "Fencing generation 3",
        "reader-7 lease lost",
        "scout-4 released",
    ],
    "queues": ["2 ready, 1 in flight, 3 dead.", "inbox, in order", "browser"],
    "queues/enrich": [CAUSE, "umbrella", "tyrell", "Requeue 2…"],
    "capacity": [
        "5 of 5 held, 2 wait",
        "Nobody may take units for another",
        "441.1804 USD",
        "0 of 24 tasks unfinished",
    ],
    "events": ["once.completed", "claim.acquired", "market-map-q3"],
    "cluster": ["Healthy", "n1 leads", "survives a kill, not the loss of its disk"],
}


@pytest.fixture(scope="module")
def space(cluster: Cluster) -> Space:
    """Of these tests alone, so that what others did is in no sum."""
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


def test_every_view_says_what_is_true(console: Screen, swarm: Swarm) -> None:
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


def test_the_timeline_shows_who_took_over(console: Screen, swarm: Swarm) -> None:
    console.open("runs", swarm.runs["market-map-q3"])
    hop = console.page.get_by_role("img", name="Takeover: checker-4 from reader-7, claim company:globex, generation 3")
    expect(hop).to_be_attached()
    lost = console.page.get_by_role("button", name="reader-7: claim company:globex, generation 2")
    expect(lost).to_have_class("seg lost")
    lost.focus()
    expect(console.page.locator("#tip")).to_contain_text("lease lost")


def test_events_are_found_by_kind_run_and_text(console: Screen, swarm: Swarm) -> None:
    console.open("events")
    rows = console.page.locator("#feed .ev")
    console.page.get_by_text("Takeovers").click()
    expect(rows).to_have_count(2)
    console.page.get_by_placeholder("Key, worker or type").fill("globex-rev")
    expect(rows).to_have_count(1)
    assert "kind=take" in console.page.url  # so that it can be sent to a colleague
    console.open("events", query=f"run={swarm.runs['nightly-eval']}")
    expect(rows).to_have_count(1)


def test_an_operator_sees_disks_and_who_changed_what(console: Screen) -> None:
    console.open("cluster")
    console.accepted.append("status of 401")
    for key, answer in (("rsop_of-nobody", "The cluster does not know this key."), (OPERATOR_KEY, "Free on its disk")):
        console.page.get_by_label("Operator key").fill(key)
        console.page.keyboard.press("Enter")
        expect(console.main).to_contain_text(answer)
    expect(console.main).to_contain_text("budgets.create")
    expect(console.main).to_contain_text("name llm-spend, currency USD")
