"""Run the files of `chats.md` as processes, in either language, with a mock model."""

import json
import shutil
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import takewhile

from chaos.harness.node_sdk import PACKAGE
from chaos.harness.ports import HOST
from chaos.harness.processes import Program
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import Block, blocks, compile_typescript, reader

GUIDE = blocks(DOCS / "chats.md")
PAGE_CHARACTERS = 2_000_000
# The tool returns a large page, and a killed worker's lease ends soon.
EDITS = {
    '"Flights leave daily."': f"__import__('os').urandom({PAGE_CHARACTERS // 2}).hex()",
    "'Flights leave daily.'": f"randomBytes({PAGE_CHARACTERS // 2}).toString('hex')",
    "import OpenAI from": "import { randomBytes } from 'node:crypto';\nimport OpenAI from",
    "stream=True": "stream=True, lease=5, backoff=0",
    "stream: true": "stream: true, lease: 5, backoff: 0",
}
PYTHON_FILES = [
    """# worker.py
import assistant, coder, runstate
runstate.serve(shutdown_timeout=0.1)
""",
    """# web.py
import chats, json, sys
for name, *arguments in map(json.loads, sys.stdin):
    print(json.dumps(getattr(chats, name)(*arguments)), flush=True)
""",
    """# sandboxes.py
from pathlib import Path
def create(name): Path("boxes", name).touch()
def run(name, command): return Path("boxes", name).read_text() + command
def delete(name): Path("boxes", name).unlink(missing_ok=True)
def names(): return [path.name for path in Path("boxes").iterdir()]
""",
]
TYPESCRIPT_FILES = [
    """// worker.ts
import runstate from 'runstate-cluster-sdk';
import './assistant.js';
import './coder.js';
await runstate.serve({ shutdownTimeout: 0.1 });
""",
    """// web.ts
import { createInterface } from 'node:readline';
import * as chats from './chats.js';
for await (const line of createInterface(process.stdin)) {
  const [name, ...values] = JSON.parse(line);
  console.log(JSON.stringify((await (chats as any)[name](...values)) ?? null));
}
""",
    """// sandboxes.ts
import fs from 'node:fs';
export const create = (name: string) => fs.writeFileSync(`boxes/${name}`, '');
export const run = (name: string, command: string) => fs.readFileSync(`boxes/${name}`, 'utf8') + command;
export const remove = (name: string) => fs.rmSync(`boxes/${name}`, { force: true });
export const names = () => fs.readdirSync('boxes');
""",
    # Node 20 has no SQLite, so the mock's server calls the guide's `db.py`.
    """// db.ts
const { fetch } = globalThis;
const remote = <T>(name: string) => async (...values: (string | number)[]) =>
  (await fetch(`${process.env.DB_URL}/${name}`, { method: 'POST', body: JSON.stringify(values) })).json() as T;
export const add = remote<[number, string | null]>('add');
export const setJob = remote<null>('set_job');
export const setReply = remote<null>('set_reply');
export const lastJob = remote<string | null>('last_job');
export const transcript = remote<{ role: 'user' | 'assistant'; content: string }[]>('transcript');
""",
]


class ChatService(ExitStack):
    """A web server, a worker and a model. The model reads a page, and then names the messages that lack a reply.

    Attributes:
        requests: For each model call, the first words of the messages that lack a reply.
        page_sizes: The sizes of the tool's results that the model has seen.
        is_answering: The model waits for this event.
    """

    def __init__(self, language, environ, project):
        super().__init__()
        self.language = language
        self.folder = project / "app"
        self.requests = []
        self.page_sizes = set()
        self.is_answering = threading.Event()
        self.is_answering.set()
        self._write_files(project)
        self.db = {}
        exec(GUIDE[0].text.replace("chats.db", str(self.folder / "chats.db")), self.db)
        url = self._start_mock()
        settings = {"OPENAI_BASE_URL": f"{url}/v1", "OPENAI_API_KEY": "dummy", "DB_URL": f"{url}/db"}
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

    def replies(self):
        return [reply for (reply,) in self.db["query"]("SELECT reply FROM messages ORDER BY rowid") if reply]

    def _command(self, name):
        return [sys.executable, f"{name}.py"] if self.language == "python" else [shutil.which("node"), f"{name}.js"]

    def _write_files(self, project):
        files = [block for block in GUIDE if block.language == self.language]
        for old, new in EDITS.items():
            files = [replace(block, text=block.text.replace(old, new)) for block in files]
        if self.language == "ts":
            (project / "node_modules").mkdir()
            (project / "node_modules/openai").symlink_to(PACKAGE / "node_modules/openai")
            compile_typescript({"app": files + [Block("ts", text) for text in TYPESCRIPT_FILES]}, project)
        else:
            self.folder.mkdir()
            for block in files + [Block("python", text) for text in PYTHON_FILES]:
                (self.folder / block.file).write_text(block.text)
        (self.folder / "boxes").mkdir()

    def _respond(self, path, body):
        if path.startswith("/db/"):
            return self.db[path.removeprefix("/db/")](*body)
        latest = list(takewhile(lambda one: one["role"] != "assistant" or not one["content"], body["messages"][::-1]))
        words = [one["content"].split()[0] for one in reversed(latest) if one["role"] == "user"]
        pages = [len(one["content"]) for one in latest if one["role"] == "tool"]
        self.requests.append(words)
        self.page_sizes.update(pages)
        self.is_answering.wait()
        call = {
            "id": f"call_{len(self.requests)}",
            "type": "function",
            "function": {"name": "read_page", "arguments": "{}"},
        }
        message = {"content": " ".join(words)} if pages else {"content": None, "tool_calls": [call]}
        choice = {"index": 0, "message": {"role": "assistant", **message}, "finish_reason": "stop"}
        return {"model": body["model"], "choices": [choice], "usage": {"prompt_tokens": 2000, "completion_tokens": 500}}

    def _start_mock(self):
        respond = self._respond

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                with suppress(ConnectionError, json.JSONDecodeError):  # the worker was killed
                    body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                    data = json.dumps(respond(self.path, body)).encode()
                    self.send_response_only(200)
                    self.send_header("Content-Type", "application/json")
                    self.send_header("Content-Length", str(len(data)))
                    self.end_headers()
                    self.wfile.write(data)

        server = self.enter_context(ThreadingHTTPServer((HOST, 0), Handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.callback(server.shutdown)
        self.callback(self.is_answering.set)
        return f"http://{HOST}:{server.server_port}"
