"""Serve the page behind the email of `sdk/examples/approvals` in each language, and use it as a browser would."""

import shutil
import sys
from contextlib import closing

import httpx
import pytest

import runstate.testing
from chaos.harness import node_sdk
from chaos.harness.ports import PortBlock
from chaos.harness.processes import Program
from chaos.harness.waiting import HANG_SECONDS, eventually
from tests.integration.support.doc_examples import Block, compile_typescript, reader
from tests.sdk.support.pythons import SDK

pytestmark = pytest.mark.slow

EXAMPLES = SDK / "examples/approvals"
PYTHON_SERVER = """
import sys, threading, uvicorn
threading.Thread(target=runstate.serve, daemon=True).start()
uvicorn.run(app, port=int(sys.argv[1]))
"""
NODE_SERVER = """
import { createServer } from 'node:http';
createServer(async ({ url, method, headers }, reply) => {
  const address = new URL(url!, 'http://localhost');
  const request = new Request(address, { method, headers: headers as Record<string, string> });
  const response = await page(address.pathname.split('/').at(-1)!, request);
  reply.writeHead(response.status).end(await response.text());
}).listen(Number(process.argv[2]), '127.0.0.1', () => console.log('running'));
await runstate.serve();
"""


@pytest.fixture(params=["python", "ts"])
def command(request, tmp_path):
    if request.param == "python":
        return [sys.executable, "-u", "-c", (EXAMPLES / "email_link.py").read_text(encoding="utf-8") + PYTHON_SERVER]
    if problem := node_sdk.node_problem():
        pytest.skip(problem)
    text = (EXAMPLES / "email-link.ts").read_text(encoding="utf-8")
    compile_typescript({"page": [Block("ts", f"// server.ts\n{text}{NODE_SERVER}")]}, tmp_path)
    return [shutil.which("node"), str(tmp_path / "page/server.js")]


def test_only_the_first_post_of_the_approver_answers(command, tmp_path):
    with runstate.testing.server() as server, PortBlock() as block:
        port = block.ports[0]
        program = Program("page", [*command, str(port)], tmp_path / "log", environ=reader(server.environ(), "mail"))
        browser = httpx.Client(
            base_url=f"http://127.0.0.1:{port}/questions/",
            headers={"X-Forwarded-Email": "ann@example.com"},
            timeout=HANG_SECONDS,
            trust_env=False,
        )
        with closing(program), browser:
            eventually(lambda: "running" in program.output(), what=program.log_tail)
            refunds = server.client(run="mail").agent("returns")
            for choice, result in [("yes", "refunded"), ("no", "declined")]:
                job = refunds.send(f"<script>{choice}")
                (question,) = eventually(job.questions, what=program.log_tail)
                click = f"{question.id}?approve={choice}"

                shown = browser.get(click)
                assert ("Refund order" in shown.text, "<script>" in shown.text) == (True, False)
                assert browser.post(click, headers={"X-Forwarded-Email": "bob@example.com"}).status_code == 403
                assert browser.post(click).text == "Thank you."
                assert browser.post(click).status_code == 410
                assert job.result(HANG_SECONDS) == result
                assert job.steps()[0].answered_by == "ann@example.com"
                assert program.output().count(f"https://example.com/questions/{question.id}") == 1
                assert browser.get(question.id).text == "This question has closed."
            assert [browser.get(id).status_code for id in ("unknown", "damaged.")] == [410, 410]
