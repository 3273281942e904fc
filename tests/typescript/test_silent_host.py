"""The long polls of both SDKs leave a silent host, but not a busy one. The kernel's timers need real time."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import runstate.testing
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from chaos.testbed.background_loop import BackgroundLoop
from chaos.testbed.proxy import Link
from tests.sdk.support.proxy import Proxy
from tests.typescript.peers import peers as peers

pytestmark = [
    pytest.mark.slow,
    pytest.mark.real_time("TCP keepalives"),
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
]

BUSY_SECONDS = 13  # longer than either SDK takes to notice a silent host


def polls(proxy):
    return sum(b"/recv " in request for request in proxy.requests)


@pytest.mark.parametrize("host", ["silent before the poll", "silent during the poll", "busy"])
def test_long_polls_leave_only_a_silent_host(peers, tmp_path, host):
    with ThreadPoolExecutor() as threads, runstate.testing.server() as server, ExitStack() as stack:
        first = stack.enter_context(Proxy(server.url))
        second = stack.enter_context(Proxy(server.url))
        link = Link(stack.enter_context(BackgroundLoop()), first.url.removeprefix("http://"), "")
        urls = [f"http://{link.address}", second.url]
        sender = server.client()
        sender.mailboxes.ensure("work")
        run = sender.scopes.join("run")
        mailbox = server.client(endpoints=urls).scopes.join("run").mailbox("work")
        assert mailbox.receive() is None
        environ = server.environ() | {"RUNSTATE_ENDPOINTS": ",".join(urls)}
        node = peers.node(environ, "receiveLater", runId=run.id, afterFile=str(tmp_path / "start"))
        node.wait_for("connected")
        first.requests.clear()

        if host == "silent before the poll":
            stack.enter_context(link.silenced())
        (tmp_path / "start").touch()
        python = threads.submit(mailbox.receive, wait_ms=30_000)
        if host != "silent before the poll":
            eventually(lambda: polls(first) == 2, what="both polls arrive")
        if host == "silent during the poll":
            time.sleep(4)  # after TypeScript's check of a new poll, so that only keepalives can notice
            stack.enter_context(link.silenced())

        if host == "busy":
            first.freeze()
            time.sleep(BUSY_SECONDS)
            assert polls(second) == 0
            first.resume()
        else:
            eventually(lambda: polls(second) == 2, within_seconds=BEFORE_EXPIRY_SECONDS, what="both polls move")
        for _ in range(4):  # the server may also deliver to the two abandoned polls
            run.mailbox("work").send("job")
        assert python.result().data == "job"
        assert node.wait_for("outcome") == [{"result": "job"}]
