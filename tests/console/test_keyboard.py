"""Keyboard navigation and focus management."""

from playwright.sync_api import expect

from tests.console.screen import Screen
from tests.console.swarm import Swarm


def test_views_are_reached_by_letters_and_rows_by_j_and_k(console: Screen) -> None:
    press = console.page.keyboard.press
    press("g")
    press("r")
    expect(console.heading).to_have_text("Runs")
    expect(console.heading).to_be_focused()
    press("j")
    press("j")
    press("k")
    expect(console.main.locator(".key").first).to_be_focused()
    name = console.main.locator(".key").first.inner_text()
    press("Enter")
    expect(console.heading).to_contain_text(name)


def test_a_run_is_found_by_its_name_even_if_enter_comes_before_the_results(console: Screen) -> None:
    held = []
    console.page.route("**/scopes?*", lambda route: held.append(route))
    console.page.keyboard.press("/")
    console.page.keyboard.type("market-map-q3")
    expect(console.dialog).to_contain_text("searching…")
    console.page.keyboard.press("Enter")
    console.page.route("**/scopes?*", lambda route: route.continue_())
    for route in held:
        route.continue_()
    expect(console.heading).to_contain_text("market-map-q3")
    expect(console.dialog).to_be_hidden()


def test_tree_and_tabs_are_walked_with_arrows(console: Screen, swarm: Swarm) -> None:
    console.open("runs", swarm.runs["market-map-q3"])
    press = console.page.keyboard.press
    root = console.page.locator(f"[data-run='{swarm.runs['market-map-q3']}']")
    root.focus()
    press("ArrowLeft")
    expect(root).to_have_attribute("aria-expanded", "false")
    press("ArrowRight")
    press("ArrowDown")
    expect(console.page.locator(f"[data-run='{swarm.runs['report']}']")).to_be_focused()
    console.page.get_by_role("tab", name="Waiters").focus()
    press("ArrowRight")
    expect(console.page.get_by_role("tab", name="Jobs")).to_be_focused()
    expect(console.page.get_by_role("tabpanel")).to_contain_text("verify:globex-revenue")


def test_shortcuts_can_be_disabled_and_are_ignored_while_typing(console: Screen) -> None:
    press = console.page.keyboard.press
    console.open("events")
    console.page.get_by_placeholder("Key, worker or type").focus()
    console.page.keyboard.type("gq?")
    expect(console.heading).to_have_text("Events")
    console.heading.focus()
    press("?")
    console.page.get_by_label("Enable single-key shortcuts").uncheck()
    press("Escape")
    expect(console.dialog).to_be_hidden()
    press("/")
    expect(console.dialog).to_be_hidden()
    press("Control+k")
    expect(console.dialog).to_be_visible()
