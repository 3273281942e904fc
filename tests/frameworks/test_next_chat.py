"""The TypeScript chat of sdk/examples/chat works as a Next.js application, in production and under `next dev`."""

import json
import shutil
import signal
import subprocess
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from playwright.sync_api import expect, sync_playwright

from chaos.harness.ports import HOST, PortBlock
from chaos.harness.processes import Program
from chaos.harness.waiting import HANG_SECONDS, eventually
from tests.console.screen import launch, screen
from tests.frameworks.chat_service import EXAMPLE, ChatService, copy_example
from tests.frameworks.environments import folder_of
from tests.frameworks.recipe_workers import OFFLINE, copy_sdk, needs_environments

pytestmark = [needs_environments, pytest.mark.timeout(600)]

NEXT = [shutil.which("node"), str(folder_of("Chat libraries") / "node_modules/next/dist/bin/next")]


@pytest.fixture
def service(memory, tmp_path):
    with ChatService("ts", memory.environ(), tmp_path) as started:
        yield started


@pytest.fixture
def project():
    """The application lies inside the environment, because Next.js follows no link out of its root."""
    with TemporaryDirectory(dir=folder_of("Chat libraries")) as name:
        folder = Path(name)
        copy_example(EXAMPLE / "typescript", folder)
        settings = {"turbopack": {"root": str(folder.resolve().parent)}}
        (folder / "next.config.mjs").write_text(f"export default {json.dumps(settings)};")
        copy_sdk(folder / "node_modules")
        yield folder


@pytest.fixture
def port():
    with PortBlock() as block:
        yield block.ports[0]


@pytest.fixture
def tab(port):
    with (
        sync_playwright() as playwright,
        closing(launch(playwright)) as browser,
        screen(browser, f"http://{HOST}:{port}") as opened,
    ):
        opened.accepted += ["net::ERR_"]
        opened.page.set_extra_http_headers({"X-Customer": "acme"})
        yield opened


@contextmanager
def serving(command, service, project, port):
    arguments = [*NEXT, command, str(project), "--hostname", HOST, "--port", str(port)]
    with closing(Program("next", arguments, service.folder / "next.log", environ=service.environ | OFFLINE)) as web:
        eventually(lambda: "Ready" in web.output(), what=web.log_tail)
        try:
            yield web
        finally:
            web.terminate(HANG_SECONDS)  # a kill would leave the child process of `next dev` running


def say(tab, text):
    # The page has been hydrated once it shows a cost. `next dev` compiles the routes for that request.
    expect(tab.page.locator("footer")).not_to_have_text("$0", timeout=HANG_SECONDS * 1000)
    tab.page.get_by_role("textbox").fill(text)
    tab.button("Send").click()


def turn(text):
    return [text, f"read_page{text}"]


def test_built_server_exits_at_sigterm_and_the_page_resumes_from_the_next(service, project, port, tab):
    without_settings = {name: service.environ[name] for name in ("PATH", "HOME") if name in service.environ}
    build = subprocess.run(
        [*NEXT, "build"], cwd=project, env=without_settings | OFFLINE, capture_output=True, text=True, check=False
    )
    assert build.returncode == 0, build.stdout + build.stderr
    with serving("start", service, project, port) as web:
        tab.page.goto(tab.url)
        say(tab, "Fly")
        expect(tab.button("Approve")).to_be_visible()
        assert web.terminate(HANG_SECONDS) in (0, 128 + signal.SIGTERM)
        assert "Error" not in web.output()
    with serving("start", service, project, port):
        tab.button("Approve").click()
        expect(tab.page.get_by_role("article")).to_have_text(["Fly", "bookFly booked"])


def test_routes_work_after_an_edit_in_development(service, project, port, tab):
    with serving("dev", service, project, port) as web:
        tab.page.goto(tab.url, timeout=HANG_SECONDS * 1000)  # the first request compiles the page
        say(tab, "Lisbon")
        expect(tab.page.get_by_role("article")).to_have_text(turn("Lisbon"))
        with (project / "assistant.ts").open("a") as file:
            file.write("console.log('evaluated again');\n")
        eventually(lambda: tab.page.reload() and "evaluated again" in web.output(), what=web.log_tail)
        say(tab, "Porto")
        expect(tab.page.get_by_role("article")).to_have_text([*turn("Lisbon"), *turn("Porto")])
