"""Keys, worker names and errors supplied by agents are always rendered as text, never as HTML."""

from playwright.sync_api import expect

from tests.console.screen import Screen
from tests.console.swarm import HOSTILE, Swarm


def test_markup_in_names_and_errors_is_text(console: Screen, swarm: Swarm) -> None:
    verify, enrich = swarm.runs["verify"], swarm.queues["enrich"]
    for *path, query in (
        ("claims", verify, HOSTILE, ""),
        ("queues", enrich, ""),
        ("events", "find=onerror"),
        ("runs", verify, "tab=workers"),
        ("", ""),
    ):
        console.open(*path, query=query)
        expect(console.main).to_contain_text(HOSTILE)
        expect(console.main.locator("img")).to_have_count(0)
    assert "owned" not in console.page.title()


def test_markup_in_dialogs_and_search_results_is_text(console: Screen, swarm: Swarm) -> None:
    console.open("claims", swarm.runs["verify"], HOSTILE)
    console.button("Force release…").click()
    expect(console.dialog).to_contain_text(f"Force release claim {HOSTILE} held by {HOSTILE}?")
    expect(console.dialog.locator("img")).to_have_count(0)
    console.button("Cancel").click()
    console.page.keyboard.press("/")
    console.page.get_by_placeholder("Run, job, claim, queue or ID").fill("<img")
    expect(console.dialog).to_contain_text(HOSTILE)
    expect(console.dialog.locator("img")).to_have_count(0)
