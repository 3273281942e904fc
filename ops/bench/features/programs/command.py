"""The cases of the `runstate` command. `cases.py` describes them."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import runstate
from ops.bench.features.programs import inputs
from ops.bench.features.programs.inputs import name
from ops.bench.features.programs.protocol import rounds, run_cases
from ops.bench.features.programs.scenes import failed_jobs, waiting_jobs

_COMMAND = [sys.executable, "-P", "-m", "runstate_api.cli"]
_DIRECTORY = Path(os.environ["BENCH_DIRECTORY"])
_PATHS_PER_LOCK_CALL = 200  # the most that the tool accepts
_METERED_AGENT = """
import os, sys, urllib.request
url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
request = urllib.request.Request(url, sys.argv[2].encode(), {"content-type": "application/json"})
for _ in range(int(sys.argv[1])):
    urllib.request.urlopen(request).read()
"""


def _run(*arguments: object, **variables: str) -> str:
    command = [*_COMMAND, *map(str, arguments)]
    return subprocess.run(command, env=os.environ | variables, stdout=subprocess.PIPE, text=True, check=True).stdout


def _time(*arguments: object, lines: int = 0) -> None:
    for _ in rounds():
        assert _run(*arguments).count("\n") >= lines


@cache
def _run_with_jobs(size: int) -> str:
    """Return the ID of a run with this many failed jobs, and a tenth as many that wait for an answer."""
    with runstate.use(runstate.child(name())):
        failed_jobs(size)
        waiting_jobs(max(1, size // 10))
        return runstate.run_id()


def failed(size: int) -> None:
    _time("failed", "--run", _run_with_jobs(size), "--limit", size, lines=size)


def jobs(size: int) -> None:
    _time("jobs", "--run", _run_with_jobs(size), "--descendants", "--state", "ALL", "--limit", size, lines=size)


def explain(size: int) -> None:
    _time("explain", _run_with_jobs(size))


def backup(size: int) -> None:
    _run_with_jobs(size)
    for _ in rounds():
        _run("backup", _DIRECTORY / name())


def export(size: int) -> None:
    _run_with_jobs(size)
    for _ in rounds():
        _run("space", "export", os.environ["RUNSTATE_SPACE_ID"], _DIRECTORY / name())


class _Provider(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(inputs.completion()).encode())


def meter(size: int) -> None:
    body = json.dumps(inputs.request([{"role": "user", "content": inputs.text(1000)}]))
    agent = [sys.executable, "-c", _METERED_AGENT, size, body]
    with HTTPServer(("127.0.0.1", 0), _Provider) as provider:
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{provider.server_port}/v1"
        for _ in rounds():
            _run("meter", "--budget", 1000, "--prices", json.dumps(inputs.PRICES), "--", *agent, OPENAI_BASE_URL=url)
        provider.shutdown()


@contextmanager
def _mcp_server(run: str) -> Iterator[Callable[[int], None]]:
    """Start an MCP server, and yield a function that locks a number of new files."""
    command = [*_COMMAND, "mcp", "--run", run, "--root", str(_DIRECTORY), "--agent", "other"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:

        def call(method: str, **params: object) -> None:
            assert server.stdout is not None
            message = {"jsonrpc": "2.0", "id": name(), "method": method, "params": params}
            print(json.dumps(message), file=server.stdin, flush=True)
            reply = json.loads(server.stdout.readline())
            assert not reply["result"].get("isError"), reply

        def lock(files: int) -> None:
            for left in range(files, 0, -_PATHS_PER_LOCK_CALL):
                paths = [f"src/{name()}.py" for _ in range(min(left, _PATHS_PER_LOCK_CALL))]
                call("tools/call", name="lock", arguments={"paths": paths})

        call("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo={"name": "bench", "version": "1"})
        print(json.dumps({"jsonrpc": "2.0", "method": "notifications/initialized"}), file=server.stdin, flush=True)
        lock(1)  # joins the run
        yield lock


def mcp_lock(size: int) -> None:
    with _mcp_server(name()) as lock:
        for _ in rounds():
            lock(size)


def mcp_check(size: int) -> None:
    run = name()
    paths = [f"lib/d{number % 50}/f{number}.py" for number in range(size)]
    with _mcp_server(run) as lock:
        lock(size // 3 - 1)
        _time("mcp", "check", "--run", run, "--root", _DIRECTORY, *paths)


if __name__ == "__main__":
    run_cases(globals())
