"""Run the example of sdk/examples/chat as processes, in either language, with a mock model."""

import json
import shutil
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import takewhile

from chaos.harness.node_sdk import PACKAGE, prepare_project
from chaos.harness.ports import HOST
from chaos.harness.processes import Program
from tests.integration.support.doc_examples import reader
from tests.source_files import ROOT
from tests.typescript.tools import TOOLS, run

EXAMPLE = ROOT / "sdk/examples/chat"
PAGE_CHARACTERS = 2_000_000
# The tool returns a large page, a killed worker's lease ends soon, and a deploy cuts off the calls in progress.
EDITS = {
    '"Flights leave daily."': f"__import__('os').urandom({PAGE_CHARACTERS // 2}).hex()",
    "'Flights leave daily.'": f"randomBytes({PAGE_CHARACTERS // 2}).toString('hex')",
    "import OpenAI from": "import { randomBytes } from 'node:crypto';\nimport OpenAI from",
    "non_retryable=": "lease=5, backoff=0, non_retryable=",
    "nonRetryable:": "lease: 5, backoff: 0, nonRetryable:",
    "runstate.serve()\n": "runstate.serve(shutdown_timeout=0.1)\n",
    "runstate.serve();": "runstate.serve({ shutdownTimeout: 0.1 });",
}
PYTHON_WEB = """
import json, sys
from chat import chats
for name, *arguments in map(json.loads, sys.stdin):
    print(json.dumps(getattr(chats, name)(*arguments), default=str), flush=True)
"""
TYPESCRIPT_WEB = """
import { createInterface } from 'node:readline';
import { serve } from '@hono/node-server';
import { serveStatic } from '@hono/node-server/serve-static';
import { Hono } from 'hono';
import * as chats from './chats.ts';
import { app } from './routes.ts';
const site = new Hono().route('/', app).use(serveStatic({ root: 'public' }));
let server: any;
const listen = (hostname: string) =>
  new Promise((done) => (server = serve({ fetch: site.fetch, hostname, port: 0 }, ({ port }) => done(port))));
const functions: any = { ...chats, listen, disconnect: () => server.closeAllConnections() };
for await (const line of createInterface(process.stdin)) {
  const [name, ...values] = JSON.parse(line);
  console.log(JSON.stringify((await functions[name](...values)) ?? null));
}
"""
MAIN = """
import { createRoot } from 'react-dom/client';
import Page from './app/page.tsx';
createRoot(document.body.firstElementChild!).render(<Page />);
"""
NODE_PACKAGES = ("openai", "hono", "@hono", "@ai-sdk", "react", "react-dom", "@types")


def copy_example(source, folder):
    """Copy a folder of the example without what running it has left there."""
    ignored = shutil.ignore_patterns(".*", "__pycache__", "node_modules", "typescript", "boxes", "chats.db", "*.d.ts")
    shutil.copytree(source, folder, ignore=ignored, dirs_exist_ok=True)


class ChatService(ExitStack):
    """A web server, a worker and a model. The model reads a page, and then names the messages that lack a reply.

    If the last message is "Fly", the model calls the tool that asks a question instead, and adds its result. It refuses
    a request that has the message "Bad".

    Attributes:
        requests: For each model call, the first words of the messages that lack a reply.
        notes: The notes on interrupted turns in the latest model call.
        page_sizes: The sizes of the tool's results that the model has seen.
        is_answering: The model waits for this event.
        is_finishing: The model waits for this event after the first word of an answer.
    """

    def __init__(self, language, environ, project):
        super().__init__()
        self.language = language
        self.folder = project / "app"
        self.requests = []
        self.notes = []
        self.page_sizes = set()
        self.is_answering = threading.Event()
        self.is_answering.set()
        self.is_finishing = threading.Event()
        self.is_finishing.set()
        self._write_files(project)
        self.db = {}
        exec((EXAMPLE / "db.py").read_text().replace("chats.db", str(self.folder / "chats.db")), self.db)
        url = self._start_mock()
        settings = {"OPENAI_BASE_URL": f"{url}/v1", "OPENAI_API_KEY": "dummy"}
        self.environ = reader(environ | settings | {"RUNSTATE_PAYLOAD_STORE": str(project / "store")}, "service")
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._web = self.enter_context(
            subprocess.Popen(self._command("web"), cwd=self.folder, env=self.environ, **pipes)
        )
        self.callback(self._web.kill)
        self.start_worker()

    def call(self, *request):
        """Call a function of `chats` in the web server."""
        print(json.dumps(request), file=self._web.stdin, flush=True)
        return json.loads(self._web.stdout.readline())

    def start_worker(self):
        worker = Program("worker", self._command("worker"), self.folder / "log", environ=self.environ)
        self.worker = self.enter_context(closing(worker))

    def serve_page(self):
        """Bundle the example's page, and return the URL at which the TypeScript web server has it."""
        run(TOOLS / "esbuild", "page.tsx", "--bundle", "--outdir=public", cwd=self.folder)
        html = '<!doctype html><link rel="icon" href="data:,"><body><div></div><script src="page.js"></script>'
        (self.folder / "public/index.html").write_text(html)
        return f"http://{HOST}:{self.call('listen', HOST)}"

    def replies(self):
        return [reply for (reply,) in self.db["query"]("SELECT reply FROM messages ORDER BY rowid") if reply]

    def _command(self, name):
        if self.language == "python":
            return [sys.executable, "-m", f"chat.{name}"]
        return [shutil.which("node"), f"{name}.ts"]

    def _write_files(self, project):
        if self.language == "python":
            self._copy_with_edits(EXAMPLE, self.folder / "chat")
            (self.folder / "chat/web.py").write_text(PYTHON_WEB)
            return
        self._copy_with_edits(EXAMPLE / "typescript", self.folder)
        (self.folder / "web.ts").write_text(TYPESCRIPT_WEB)
        (self.folder / "page.tsx").write_text(MAIN)
        prepare_project(project)
        for name in NODE_PACKAGES:
            (project / "node_modules" / name).symlink_to(PACKAGE / "node_modules" / name)

    @staticmethod
    def _copy_with_edits(source, folder):
        copy_example(source, folder)
        for file in (*folder.glob("*.py"), *folder.glob("*.ts")):
            text = file.read_text()
            for old, new in EDITS.items():
                text = text.replace(old, new)
            file.write_text(text)

    def _deltas(self, messages):
        latest = list(takewhile(lambda one: one["role"] != "assistant" or not one.get("content"), messages[::-1]))
        words = [one["content"].split()[0] for one in reversed(latest) if one["role"] == "user"]
        since_user = takewhile(lambda one: one["role"] != "user", latest)
        results = [one["content"] for one in since_user if one["role"] == "tool"]
        tool = "book" if words[-1] == "Fly" else "read_page"
        self.requests.append(words)
        self.notes = [one["content"] for one in messages if str(one.get("content")).startswith("I was interrupted")]
        self.page_sizes.update(map(len, results))
        self.is_answering.wait()
        if not results:
            function = {"name": tool, "arguments": "{}"}
            call = {"index": 0, "id": f"call_{len(self.requests)}", "type": "function", "function": function}
            yield {"role": "assistant", "tool_calls": [call]}
            return
        yield {"role": "assistant", "content": words[0]}
        self.is_finishing.wait()
        for word in words[1:] + (results if tool == "book" else []):
            yield {"content": f" {word}"}

    def _respond(self, body):
        """Yield the pieces of a response's body."""

        def event(**fields):
            chunk = {"id": "chat", "object": "chat.completion.chunk", "created": 0, "model": body["model"], **fields}
            return f"data: {json.dumps(chunk)}\n\n"

        for delta in self._deltas(body["messages"]):
            yield event(choices=[{"index": 0, "delta": delta}])
        yield event(choices=[{"index": 0, "delta": {}, "finish_reason": "stop"}])
        yield event(choices=[], usage={"prompt_tokens": 2000, "completion_tokens": 500})
        yield "data: [DONE]\n\n"

    def _start_mock(self):
        respond = self._respond
        requests = self.requests

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                with suppress(ConnectionError, json.JSONDecodeError):  # the worker was killed
                    body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                    if {"role": "user", "content": "Bad"} in body["messages"]:
                        requests.append(["Bad"])
                        self.send_response_only(400)
                        self.end_headers()
                        return
                    self.send_response_only(200)
                    self.send_header("Content-Type", "text/event-stream")
                    self.end_headers()
                    for piece in respond(body):
                        self.wfile.write(piece.encode())

        server = self.enter_context(ThreadingHTTPServer((HOST, 0), Handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.callback(server.shutdown)
        self.callback(self.is_answering.set)
        self.callback(self.is_finishing.set)
        return f"http://{HOST}:{server.server_port}"
