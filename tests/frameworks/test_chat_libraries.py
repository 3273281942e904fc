"""In Chromium, each chat library shows reasoning, tools and an approval once, through reloads and a worker kill."""

import json
import re
import shutil
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from playwright.sync_api import expect, sync_playwright

import runstate.testing
from chaos.harness.ports import HOST
from chaos.harness.processes import Program
from ops.docgen.pages import DOCS
from tests.console.screen import launch, screen
from tests.frameworks.environments import folder_of
from tests.frameworks.recipe_workers import needs_environments
from tests.integration.support.doc_examples import blocks, reader
from tests.typescript.tools import TOOLS

pytestmark = needs_environments

[ROUTES] = (block.text for block in blocks(DOCS / "reference/chat-formats.md") if "FastAPI()" in block.text)
AGENTS = """
from openai import OpenAI
import runstate

runstate.llm.Meter("openai", provider="openai", budget="50").instrument()

def reply_to(messages):
    with OpenAI(max_retries=0).chat.completions.stream(model="gpt-4o-mini", messages=messages) as stream:
        return stream.get_final_completion().choices[0].message

@runstate.agent("clerks", stream=True)
def clerk(text):
    return reply_to([{"role": "user", "content": text}]).content

@runstate.step
def look_up():
    return "found" if clerk("Check the order") else "missing"

@runstate.step
def refund():
    return "refunded" if runstate.ask({"text": "Refund $12?"}) is True else "declined"

@runstate.step
def score():
    return "PRIVATE score"

@runstate.agent("leads", stream={"reasoning": True, "tools": ["look_up", "refund"]}, lease=5, backoff=0)
def answer(turn):
    messages = [{"role": "user", "content": turn["text"]}]
    while (reply := reply_to(messages)).tool_calls:
        messages.append(reply)
        for call in reply.tool_calls:
            messages.append({"role": "tool", "tool_call_id": call.id, "content": globals()[call.function.name]()})
    return reply.content

if __name__ == "__main__":
    runstate.serve()
"""
MORE_ROUTES = """
import socket, sys, uvicorn
from fastapi.responses import Response
from fastapi.staticfiles import StaticFiles

jobs = []

@app.post("/api/chat")
async def post(request: Request):
    jobs.append(await answer.asend({"text": (await request.json())["messages"][-1]["parts"][0]["text"]}))
    return await resume()

@app.get("/api/chat/trip/stream")
async def resume():
    if not jobs:
        return Response(status_code=204)
    return StreamingResponse(runstate.sse(jobs[-1], format="ai-sdk"), headers=runstate.SSE_HEADERS)

@app.post("/approve/{id}")
async def approve(id: str):
    await runstate.question(id).aanswer(True)

app.mount("/", StaticFiles(directory="public", html=True))
uvicorn.Server(uvicorn.Config(app, log_level="error")).run([socket.socket(fileno=int(sys.argv[1]))])
"""
HTML = """<!doctype html><meta charset="utf-8"><link rel="icon" href="data:,"><link rel="stylesheet" href="page.css">
<style>#root { height: 95vh } .reasoning { color: grey }
.tool { border: 1px solid } .data { font-style: italic }</style>
<div id="root"></div><script>document.cookie = 'customer=acme'</script><script src="page.js"></script>"""
ASKED = [
    "[think] about the order",
    'look_up {"order":17} found',
    "[clerk] has checked it",
    "[think] about the refund",
    "[say] I will ask",
]


class Model:
    """Its first try of the last answer stops after the delta `cut_in`, until the worker is killed."""

    def __init__(self, cut_in):
        self.released = threading.Event()
        self._cut_in = cut_in

    def deltas(self, messages):
        results = sum(message["role"] == "tool" for message in messages)
        if messages[0]["content"] == "Check the order":
            yield {"reasoning_content": "PRIVATE doubts"}
            yield {"content": "[clerk] has checked it"}
        elif results == 0:
            yield {"reasoning_content": "[think] about the order"}
            yield {"tool_calls": [self._call(0, "look_up"), self._call(1, "score")]}
        elif results == 2:
            yield {"reasoning_content": "[think] about the refund"}
            yield {"content": "[say] I will ask"}
            yield {"tool_calls": [self._call(0, "refund")]}
        else:
            which = "second" if self.released.is_set() else "first"
            for field, text in (
                ("reasoning_content", f"[think] {which} thought"),
                ("content", f"[say] {which} answer"),
            ):
                yield {field: text}
                if field == self._cut_in:
                    self.released.wait()

    @staticmethod
    def _call(index, name):
        arguments = '{"order":"PRIVATE"}' if name == "score" else '{"order":17}'
        return {
            "index": index,
            "id": f"call_{name}",
            "type": "function",
            "function": {"name": name, "arguments": arguments},
        }

    def serve(self, stack):
        model = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                self.send_response_only(200)
                self.send_header("Content-Type", "text/event-stream")
                self.end_headers()
                with suppress(ConnectionError):  # the worker was killed
                    self.write(choices=[{"index": 0, "delta": {"role": "assistant"}}])
                    for delta in model.deltas(body["messages"]):
                        self.write(choices=[{"index": 0, "delta": delta}])
                    self.write(choices=[{"index": 0, "delta": {}, "finish_reason": "stop"}])
                    self.write(choices=[], usage={"prompt_tokens": 20, "completion_tokens": 5})

            def write(self, **fields):
                chunk = {
                    "id": "chat",
                    "object": "chat.completion.chunk",
                    "created": 0,
                    "model": "gpt-4o-mini",
                    **fields,
                }
                self.wfile.write(f"data: {json.dumps(chunk)}\n\n".encode())

        server = stack.enter_context(ThreadingHTTPServer((HOST, 0), Handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        stack.callback(self.released.set)
        return f"http://{HOST}:{server.server_port}/v1"


@pytest.fixture(scope="module", params=["use-chat", "copilotkit", "assistant-ui"])
def project(request):
    """A folder with the bundled page. It lies inside the environment, where the bundler finds the packages."""
    with TemporaryDirectory(dir=folder_of("Chat libraries")) as name:
        folder = Path(shutil.copytree(Path(__file__).parent / "pages", Path(name, request.param)))
        options = ["--bundle", "--jsx=automatic", "--outfile=public/page.js", "--log-level=error"]
        fonts = [f"--loader:.{kind}=empty" for kind in ("woff", "woff2", "ttf")]
        subprocess.run([TOOLS / "esbuild", f"{request.param}.jsx", *options, *fonts], cwd=folder, check=True)
        (folder / "public/page.css").touch()
        (folder / "public/index.html").write_text(HTML)
        (folder / "chat.py").write_text(AGENTS)
        yield folder


@pytest.mark.parametrize("reloads", [False, True])
@pytest.mark.parametrize("cut_in", ["reasoning_content", "content"])
def test_page_shows_each_part_once(project, tmp_path, cut_in, reloads):
    def start_worker():
        command = [sys.executable, str(project / "chat.py")]
        return stack.enter_context(closing(Program("worker", command, tmp_path / "log", environ=environ)))

    def shows(*texts):
        parts = page.locator("#root p").filter(has_text=re.compile(r"^(\[|look_up|refund|score|Refund \$)"))
        expect(parts).to_have_text(list(texts))
        if reloads:
            page.reload()
            expect(parts).to_have_text(list(texts))

    model = Model(cut_in)
    with ExitStack() as stack:
        memory = stack.enter_context(runstate.testing.server())
        environ = reader(
            memory.environ() | {"OPENAI_BASE_URL": model.serve(stack), "OPENAI_API_KEY": "test"}, "default"
        )
        listener = stack.enter_context(socket.create_server((HOST, 0)))
        command = [sys.executable, "-c", ROUTES + MORE_ROUTES, str(listener.fileno())]
        web = stack.enter_context(subprocess.Popen(command, cwd=project, env=environ, pass_fds=[listener.fileno()]))
        stack.callback(web.kill)
        worker = start_worker()
        browser = stack.enter_context(closing(launch(stack.enter_context(sync_playwright()))))
        tab = stack.enter_context(screen(browser, f"http://{HOST}:{listener.getsockname()[1]}"))
        page = tab.page
        page.goto(tab.url)
        page.get_by_role("textbox").fill("Please undo order 17")
        page.keyboard.press("Enter")
        try:
            shows(*ASKED, 'refund {"order":17}', "Refund $12? Approve")
            page.screenshot(path=tmp_path / "asked.png")
            tab.button("Approve").click()
            done = [*ASKED, 'refund {"order":17} refunded']
            shows(*done, "[think] first thought", *(["[say] first answer"] if cut_in == "content" else []))
            worker.kill()
            model.released.set()
            start_worker()
            shows(*done, "[think] second thought", "[say] second answer")
        finally:
            page.screenshot(path=tmp_path / "last.png")
        assert "PRIVATE" not in page.content()
