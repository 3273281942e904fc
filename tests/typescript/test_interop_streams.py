"""A job that streams moves between a Python worker and a Node worker, and its reader sees each text once."""

import json
import shutil
from contextlib import closing
from functools import partial

import httpx2
import pytest

import runstate
import runstate.testing
from chaos.harness.builds import tree_environ
from chaos.harness.node_sdk import PACKAGE
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from tests.typescript.peers import LONG_TIMERS
from tests.typescript.test_interop import with_worker

pytestmark = pytest.mark.slow

NODE_WORKER = f"""
import {{ agent, Meter, part, receive, serve }} from '{(PACKAGE / "dist" / "index.js").as_uri()}';

const reply = {{ choices: [{{ delta: {{ content: 'Hello from node' }}, finish_reason: 'stop' }}] }};
const events = `data: ${{JSON.stringify(reply)}}\\n\\ndata: [DONE]\\n\\n`;
const headers = {{ 'content-type': 'text/event-stream' }};
const meter = new Meter('llm', {{ rpm: 1000, fetch: async () => new Response(events, {{ headers }}) }});
const body = JSON.stringify({{ model: 'gpt-4o', stream: true, messages: [{{ role: 'user', content: 'Hello' }}] }});
const chat = async () => {{
  await (await meter.fetch('http://provider.test/v1/chat/completions', {{ method: 'POST', body }})).text();
  part('v1.status 🌊', (write) => write('Searching 🌊'));
  part('worker', (write) => write('node'));
  part('only node', (write) => write('Note of node'));
  await receive('ok');
}};
agent('chat', chat, {{ stream: true }});
await serve();
"""


def define_chat(rs):
    reply = {"choices": [{"delta": {"content": "Hello from python"}, "finish_reason": "stop"}]}
    events = f"data: {json.dumps(reply)}\n\ndata: [DONE]\n\n"
    headers = {"content-type": "text/event-stream"}
    provider = httpx2.MockTransport(lambda _: httpx2.Response(200, text=events, headers=headers))
    client = runstate.llm.Meter("llm", rpm=1000, runstate=rs).client(transport=provider)

    @rs.agent("chat", stream=True)
    def chat(_: str) -> None:
        body = {"model": "gpt-4o", "stream": True, "messages": [{"role": "user", "content": "Hello"}]}
        client.post("http://provider.test/v1/chat/completions", json=body)
        for name, text in [("v1.status 🌊", "Searching 🌊"), ("worker", "python"), ("only python", "Note of python")]:
            with runstate.part(name) as write:
                write(text)
        runstate.receive("ok")

    return chat


@pytest.mark.parametrize(("first", "second"), [("python", "node"), ("node", "python")])
def test_a_worker_of_the_other_language_resumes_a_stream(tmp_path, first, second):
    with runstate.testing.server() as server:
        rs = server.client()
        job = define_chat(rs).send("x")

        def work_until(language, state):
            wait = partial(eventually, lambda: job.status().state == state, what=f"a {state} job")
            if language == "python":
                with_worker(rs, wait)
                return
            command = [shutil.which("node"), "--input-type=module", "--eval", NODE_WORKER]
            environ = {**tree_environ(), **server.environ(), **LONG_TIMERS}
            with closing(Program("node", command, tmp_path / "node.log", environ=environ)):
                wait()

        work_until(first, "delayed")
        job.send("ok", True)
        work_until(second, "succeeded")
        sent = [(piece.name, piece.reset, piece.text) for piece in job.stream()]

    assert sent == [
        (None, False, f"Hello from {first}"),
        ("v1.status 🌊", False, "Searching 🌊"),
        ("worker", False, first),
        (f"only {first}", False, f"Note of {first}"),
        ("worker", True, second),
        (f"only {second}", False, f"Note of {second}"),
        (f"only {first}", True, ""),
    ]
