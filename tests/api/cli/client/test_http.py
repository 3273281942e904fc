"""The commands' HTTP client, against stub servers and unreachable endpoints."""

import json
import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from runstate_api.cli.client.http import UnreachableError, new_key, operator_call, operator_list, request
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import CommandError
from tests.forward_proxy import closed_port


class Served:
    """A server on a free port that records each request and responds with `status` and `content`."""

    def __init__(self) -> None:
        served = self
        self.status, self.content = 200, b"{}"
        self.following: list[bytes] = []  # bodies of the later responses
        self.asked: list[tuple[str, str, dict[str, str], bytes]] = []

        class Handler(BaseHTTPRequestHandler):
            def answer(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
                served.asked.append((self.command, self.path, dict(self.headers), body))
                content = served.content
                if served.following:  # before responding: the next request may follow at once
                    served.content = served.following.pop(0)
                self.send_response(served.status)
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                self.wfile.write(content)

            do_GET = do_POST = do_DELETE = answer  # noqa: N815 - names of http.server

            def log_message(self, format: str, *args: Any) -> None: ...

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


@pytest.fixture
def served() -> Iterator[Served]:
    server = Served()
    yield server
    server.close()


@pytest.fixture
def closed_url() -> Iterator[str]:
    """A URL with no listener, whose port stays reserved during the test."""
    with closed_port() as port:
        yield f"http://127.0.0.1:{port}"


def error(code: str, message: str) -> bytes:
    return json.dumps({"error": {"code": code, "message": message, "requestId": "r"}}).encode()


def test_a_request_carries_body_and_keys(served: Served) -> None:
    served.status, served.content = 201, b'{"id": "s"}'
    answer = request(served.url, "POST", "/x", body={"name": "ü"}, key="k", idempotency_key="i")
    assert (answer.status, answer.body) == (201, {"id": "s"})
    ((method, path, headers, body),) = served.asked
    assert (method, path, json.loads(body)) == ("POST", "/x", {"name": "ü"})
    assert headers["Authorization"] == "Bearer k"
    assert headers["Idempotency-Key"] == "i"
    assert headers["Content-Type"] == "application/json"


def test_empty_response_is_an_empty_object(served: Served) -> None:
    served.content = b""
    assert request(served.url, "GET", "/x").body == {}


def test_refused_connection_is_unreachable(closed_url: str) -> None:
    with pytest.raises(UnreachableError, match=r"^connection refused$"):
        request(closed_url, "GET", "/")


def test_timeout_is_unreachable() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(UnreachableError, match=r"^no answer within 0\.2 s$"):
            request(url, "GET", "/", timeout_seconds=0.2)


@pytest.mark.parametrize("content", [b"<html>", b"[]", b'"text"', b"\xff"])
def test_response_that_is_not_a_json_object_is_unreachable(served: Served, content: bytes) -> None:
    served.content = content
    with pytest.raises(UnreachableError, match="is this a node of runstate"):
        request(served.url, "GET", "/")


def test_ignores_proxy_variables_by_default(served: Served, closed_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", closed_url)
    assert request(served.url, "GET", "/").status == 200


def test_failover_keeps_the_idempotency_key(served: Served, closed_url: str) -> None:
    failing = Served()
    try:
        failing.status, failing.content = 503, error("UNAVAILABLE", "no leader")
        served.content = b'{"id": "s"}'
        connection = Connection((closed_url, failing.url, served.url), "k")
        assert operator_call(connection, "POST", "/admin/v1/spaces", {"name": "n"}) == {"id": "s"}
        (first,), (second,) = failing.asked, served.asked
        assert first[2]["Idempotency-Key"] == second[2]["Idempotency-Key"]
    finally:
        failing.close()


def test_error_response_is_not_retried(served: Served) -> None:
    served.status, served.content = 409, error("CONFLICT", "exists")
    with pytest.raises(CommandError, match=r"^CONFLICT: exists$"):
        operator_call(Connection((served.url, served.url), "k"), "POST", "/x")
    assert len(served.asked) == 1


def test_lists_each_cause_when_all_nodes_are_unavailable(served: Served, closed_url: str) -> None:
    served.status, served.content = 503, error("UNAVAILABLE", "no leader")
    with pytest.raises(CommandError) as caught:
        operator_call(Connection((closed_url, served.url), "k"), "GET", "/x")
    assert str(caught.value).split("\n") == [
        "all 2 nodes are unavailable:",
        f"  {closed_url}: connection refused",
        f"  {served.url}: UNAVAILABLE: no leader",
    ]


def test_list_reads_every_page(served: Served) -> None:
    pages = [b'{"spaces": [{"id": "a"}], "nextCursor": "a b"}', b'{"spaces": [{"id": "b"}], "nextCursor": null}']
    served.content, served.following = pages[0], pages[1:]
    rows = operator_list(Connection((served.url,), "k"), "/admin/v1/spaces", "spaces")
    assert rows == [{"id": "a"}, {"id": "b"}]
    assert [path for _, path, _, _ in served.asked] == [
        "/admin/v1/spaces?limit=1000",
        "/admin/v1/spaces?limit=1000&cursor=a+b",
    ]


def test_without_an_operator_key_nothing_is_sent(served: Served) -> None:
    with pytest.raises(CommandError, match="requires the operator key"):
        operator_call(Connection((served.url,)), "GET", "/x")
    assert served.asked == []


def test_invalid_host_name_is_unreachable() -> None:
    with pytest.raises(UnreachableError):
        request("http://" + "a" * 70 + ".example", "GET", "/healthz")


def test_a_key_whose_secret_got_lost_is_replaced(served: Served) -> None:
    """The first node created the key, but its response was lost. The next node replays it without the secret."""
    lost = {"id": "key_1", "spaceId": "spc_1", "createdAt": "then", "expiresAt": "2100", "replaces": "key_0"}
    again = {"id": "key_2", "spaceId": "spc_1", "createdAt": "now", "key": "rsk_", "replaces": "key_1"}
    served.content, served.following = json.dumps(lost).encode(), [json.dumps(again).encode()]
    made = new_key(Connection((served.url,), "operator"), "/admin/v1/spaces/spc_1/keys/key_0/rotate", {})
    assert made == lost | {"id": "key_2", "createdAt": "now", "key": "rsk_"}
    method, path, _, body = served.asked[-1]
    assert (method, path) == ("POST", "/admin/v1/spaces/spc_1/keys/key_1/rotate")
    assert json.loads(body) == {"overlapSeconds": 0, "expiresAt": "2100"}
