"""Drive the console in headless Chromium.

A test fails if its page logs an error, throws an exception, violates the Content Security Policy or sends a request to
any host other than its node.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import quote

from playwright.sync_api import Browser, ConsoleMessage, Locator, Page, Playwright, Request, expect

# The headless shell has the same engine. It needs half the CPU time, because it builds no window for each context.
BROWSERS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
PHONE = {"width": 390, "height": 844}
DESK = {"width": 1360, "height": 860}
WAIT_MS = 15_000  # generous, because the machine may be busy

expect.set_options(timeout=WAIT_MS)


def browser_path() -> str | None:
    """The path of an installed Chromium, or None."""
    return next(filter(None, map(shutil.which, BROWSERS)), None)


def launch(playwright: Playwright) -> Browser:
    """Launch Chromium. Raises if none is installed; check `browser_path` first."""
    # Chromium's sandbox does not work as root, and containers run tests as root.
    arguments = ["--no-sandbox"] if os.geteuid() == 0 else []
    return playwright.chromium.launch(executable_path=browser_path(), args=arguments)


class Screen:
    """One browser tab. url: the node's URL. accepted: substrings of browser errors that the test expects."""

    def __init__(self, page: Page, url: str) -> None:
        self.page = page
        self.url = url
        self.accepted: list[str] = []
        self._errors: list[str] = []
        page.set_default_timeout(WAIT_MS)
        page.on("console", self._console)
        page.on("pageerror", lambda error: self._errors.append(f"exception: {error}"))
        page.on("request", self._request)

    def _console(self, message: ConsoleMessage) -> None:
        if message.type in ("error", "warning"):
            self._errors.append(f"{message.text} ({message.location.get('url')})")

    def _request(self, request: Request) -> None:
        if not request.url.startswith((f"{self.url}/", "data:")):
            self._errors.append(f"request to {request.url}")

    @property
    def errors(self) -> list[str]:
        return [text for text in self._errors if not any(known in text for known in self.accepted)]

    def sign_in(self, key: str) -> None:
        self.page.goto(f"{self.url}/console")
        self.page.get_by_label("API key", exact=True).fill(key)
        self.page.keyboard.press("Enter")
        self.heading.wait_for()

    def open(self, *path: str, query: str = "") -> None:
        """Go to a view, and wait until it has rendered."""
        target = "/".join(quote(part, safe="") for part in path)
        self.page.goto(f"{self.url}/console#/{target}{query and f'?{query}'}")
        self.page.locator(f"main[data-key='main-{target}'] h1").wait_for()

    @property
    def main(self) -> Locator:
        return self.page.locator("main")

    @property
    def heading(self) -> Locator:
        return self.page.locator("main h1")

    @property
    def dialog(self) -> Locator:
        return self.page.locator("dialog")

    def button(self, name: str) -> Locator:
        return self.page.get_by_role("button", name=name)

    def dialog_button(self, name: str) -> Locator:
        """A button of the dialog. Until that opens, `button` can match the one that opens it."""
        return self.dialog.get_by_role("button", name=name)

    def expect_toast(self, text: str) -> None:
        """Wait until the toast contains the text."""
        expect(self.page.locator("#toast")).to_contain_text(text)

    def overflow(self) -> int:
        """By how many pixels the page is wider than the window."""
        width: int = self.page.evaluate("document.documentElement.scrollWidth - innerWidth")
        return width


@contextmanager
def screen(browser: Browser, url: str, *, phone: bool = False, dark: bool = False) -> Iterator[Screen]:
    """Open an isolated tab and close it after use. Fails if the page had any unexpected error."""
    context = browser.new_context(
        viewport=PHONE if phone else DESK,  # type: ignore[arg-type]
        color_scheme="dark" if dark else "light",
        has_touch=phone,
        timezone_id="UTC",
    )
    try:
        shown = Screen(context.new_page(), url)
        yield shown
        assert not shown.errors, shown.errors
    finally:
        context.close()
