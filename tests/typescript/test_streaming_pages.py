"""Run the JavaScript of `streaming.md` in Node, with a real job and stand-ins for the browser, Hono and React."""

import json
import os
import subprocess

import pytest

import runstate.testing
from chaos.harness.node_sdk import PACKAGE
from chaos.harness.waiting import HANG_SECONDS
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import blocks

pytestmark = pytest.mark.slow

PAGE, ROUTES, HOOKS = (block.text for block in blocks(DOCS / "streaming.md") if block.language in ("js", "jsx"))
AGENT = """
import runstate from 'runstate-cluster-sdk';
const chat = runstate.agent('chat', ({ text }) => {
  const isFirst = runstate.context().attempt === 1;
  runstate.part('answer', (write) => write(isFirst ? 'Send it.' : text));
  if (isFirst) throw new Error('a wrong answer');
}, { stream: true, backoff: 0 });
const worker = runstate.serve();
"""
END = "await runstate.finish(); await worker;"
BROWSER = r"""
import { sse } from 'runstate-cluster-sdk';
const jobId = (await chat.send({ text: 'Do not.' })).id;
const answer = {};
const note = {};
class EventSource extends EventTarget {
  close() {}
  async read() {
    for (const event of (await new Response(sse(chat.job(jobId))).text()).split('\n\n')) {
      const data = event.match(/^data: (.*)/m)?.[1];
      if (event.includes('event: end')) this.dispatchEvent(new MessageEvent('end', { data }));
      else if (data) this.onmessage({ data });
    }
  }
}
"""
HONO = """
const answer = chat;
const routes = {};
const app = { post: (_, route) => (routes.post = route), get: (_, route) => (routes.get = route) };
const ids = new Map();
const db = { saveJobId: (id, jobId) => ids.set(id, jobId), jobId: (id) => ids.get(id) };
const json = () => ({ id: 'acme', messages: [{ id: 'm1', parts: [{ text: 'Do not.' }] }] });
const c = { req: { json, param: () => 'acme' }, body: (body, status) => new Response(body, { status }) };
"""
REQUESTS = """
const { status } = await routes.get(c);
const bodies = [];
for (const route of [routes.post, routes.get, routes.post]) bodies.push(await (await route(c)).text());
console.log(JSON.stringify([status, ...bodies]));
"""
REACT = """
const id = 'acme';
class Chat {}
const useMemo = (make) => make();
const useEffect = (effect) => effect();
const fields = { resumeStream: () => console.log('resumed'), regenerate: () => console.log('posted') };
const useChat = () => ({ ...JSON.parse(process.env.CHAT), ...fields });
const setTimeout = (call) => call();
"""


def run(program, environ):
    command = ["node", "--input-type=module", "--eval", program]
    return subprocess.check_output(command, cwd=PACKAGE, env=os.environ | environ, text=True, timeout=HANG_SECONDS)


@pytest.fixture
def environ():
    with runstate.testing.server() as server:
        yield server.environ()


def test_page_ends_with_the_text_and_the_state(environ):
    shown = "await source.read(); console.log(answer.textContent, note.textContent);"
    assert run(AGENT + BROWSER + PAGE + shown + END, environ) == "Do not. succeeded\n"


def test_routes_start_and_resume_one_message(environ):
    status, *bodies = json.loads(run(AGENT + HONO + ROUTES + REQUESTS + END, environ))
    assert status == 204
    message_ids = set()
    for body in bodies:
        chunks = [json.loads(line[6:]) for line in body.splitlines() if line.startswith("data: {")]
        data = {chunk["type"]: chunk["data"] for chunk in chunks if "data" in chunk}
        assert (data["data-text"]["text"], data["data-end"]["state"]) == ("Do not.", "succeeded")
        message_ids.add(chunks[0]["messageId"])
    assert len(message_ids) == 1


@pytest.mark.parametrize(
    ("state", "has_ended", "resumes"),
    [
        ({"status": "streaming"}, False, False),
        ({"status": "ready"}, False, True),
        ({"status": "error", "error": {}}, False, True),
        ({"status": "error", "error": {}}, True, False),
    ],
)
def test_hooks_resume_only_an_answer_that_was_cut(state, has_ended, resumes):
    parts = [{"type": "text", "state": "streaming"}, *[{"type": "data-end"}] * has_ended]
    chat = {"messages": [{"role": "assistant", "parts": parts}], **state}
    assert run(REACT + HOOKS, {"CHAT": json.dumps(chat)}) == "resumed\n" * resumes


@pytest.mark.parametrize(("error", "posts"), [("undefined", False), ("new TypeError()", True), ("new Error()", False)])
def test_hooks_post_the_message_again_after_a_network_error_but_not_after_a_refusal(error, posts):
    messages = [{"role": "assistant", "parts": [{"type": "data-end"}]}, {"role": "user", "parts": []}]
    chat = {"messages": messages, "status": "submitted" if error == "undefined" else "error"}
    assert run(f"{REACT} fields.error = {error}; {HOOKS}", {"CHAT": json.dumps(chat)}) == "posted\n" * posts
