"""Run the programs of `streaming.md` with a mock provider, and its routes and its page in Chromium."""

import subprocess
import sys
from contextlib import ExitStack, closing

import pytest
from playwright.sync_api import expect, sync_playwright

import runstate.testing
from chaos.harness.node_sdk import PACKAGE
from chaos.harness.ports import HOST
from chaos.harness.waiting import HANG_SECONDS
from chaos.testbed.llm_provider import Provider
from ops.docgen.pages import DOCS
from tests.console.screen import browser_path, launch, screen
from tests.integration.support.doc_examples import blocks, compile_typescript, reader
from tests.quiet import MOCK_HOST, assert_quiet

pytestmark = pytest.mark.slow

AGENTS, WATCH, TYPESCRIPT, ROUTES, PAGE = blocks(DOCS / "streaming.md")
ANSWER = "The Nile is longer."
ASKING_AGENT = """
import runstate

@runstate.agent("comparisons", stream=True, backoff=0)
def answer(text):
    is_first = runstate.context().attempt == 1
    with runstate.part("answer") as write:
        write("Send it." if is_first else text)
    if is_first:
        raise ValueError("a wrong answer")
    return runstate.ask({"refund": "<b>$12</b>"})
"""
SERVER = """
import socket, sys, threading, uvicorn
from fastapi.responses import HTMLResponse

app.get("/")(lambda: HTMLResponse(open("page.html").read()))
threading.Thread(target=runstate.serve, daemon=True).start()
listener = socket.create_server((sys.argv[1], 0))
with runstate.use(customer_run("acme")):
    print(listener.getsockname()[1], answer.send("Do not.").id, flush=True)
uvicorn.Server(uvicorn.Config(app, log_level="error")).run([listener])
"""


@pytest.fixture
def memory():
    with runstate.testing.server() as server:
        yield server


@pytest.mark.parametrize("language", ["python", "ts"])
def test_first_program_prints_the_lead_and_its_sub_agents_piece_by_piece(memory, tmp_path, language):
    if language == "python":
        (tmp_path / AGENTS.file).write_text(AGENTS.text)
        command = [sys.executable, "-c", WATCH.text]
    else:
        (tmp_path / "node_modules").mkdir()
        for name in ("ai", "@ai-sdk"):
            (tmp_path / "node_modules" / name).symlink_to(PACKAGE / "node_modules" / name)
        compile_typescript({"app": [TYPESCRIPT]}, tmp_path)
        command = ["node", f"app/{TYPESCRIPT.file.removesuffix('.ts')}.js"]
    with Provider() as provider:
        provider.configure(text=ANSWER * 3, tokens_per_chunk=1, chunk_delay_seconds=0.05)
        settings = {"OPENAI_BASE_URL": f"{provider.url}/v1", "OPENAI_API_KEY": "test"}
        environ = reader(memory.environ() | settings, "default")
        done = subprocess.run(
            command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=HANG_SECONDS, check=False
        )
    assert done.returncode == 0, done.stderr
    assert_quiet(done.stderr, MOCK_HOST)
    pieces = [line.split(" ", 1) for line in done.stdout.splitlines()]
    leads = [text for queue, text in pieces if queue == "comparisons"]
    assert len(leads) > 1
    assert "".join(leads) == ANSWER * 3
    assert sum(len(text) for queue, text in pieces if queue == "geographers") == 2 * len(ANSWER * 3)


@pytest.mark.skipif(browser_path() is None, reason="no Chromium here; on Debian: apt-get install chromium")
def test_page_drops_a_wrong_answer_takes_an_approval_and_ends_with_the_state(memory, tmp_path):
    (tmp_path / "chat.py").write_text(ASKING_AGENT)
    (tmp_path / "page.html").write_text(
        '<!doctype html><link rel="icon" href="data:,"><div id="answer"></div><div id="note"></div>'
        f"<script>document.cookie = 'customer=acme'; const jobId = location.hash.slice(1);{PAGE.text}</script>"
    )
    command = [sys.executable, "-c", ROUTES.text + SERVER, HOST]
    with ExitStack() as stack:
        environ = reader(memory.environ(), "default")
        web = stack.enter_context(
            subprocess.Popen(command, cwd=tmp_path, env=environ, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(web.kill)
        port, job_id = web.stdout.readline().split()
        browser = stack.enter_context(closing(launch(stack.enter_context(sync_playwright()))))
        tab = stack.enter_context(screen(browser, f"http://{HOST}:{port}"))
        tab.page.goto(f"{tab.url}/#{job_id}")
        expect(tab.page.locator("#answer")).to_have_text('Do not.{"refund":"<b>$12</b>"}ApproveReject')
        with tab.page.expect_request("**/questions/*") as answered:
            tab.button("Approve").click()
        expect(tab.page.locator("#note")).to_have_text("succeeded")
        expect(tab.page.locator("#answer")).to_have_text("Do not.")
        assert tab.page.request.post(answered.value.url).status == 410
    assert memory.client().queue("comparisons", str).job(job_id).result(0) is True
