"""A property of `Meter.instrument`: a server gets the same requests with and without it, unless they call a model."""

import asyncio
import json
import threading
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import aiohttp
import httpx
import httpx2
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from runstate.llm import servers

LOOKALIKES = ["/v2/messages", "/forms/7/responses", "/tasks/completions", "/api/chat"]
FREE = ["/v1/files", "/v1/messages/count_tokens"]
# The URLs to instrument, whether strictly, the variable that names the server, and the paths that are no model calls.
SETTINGS = {
    "an unknown server": ([], False, "UNKNOWN_URL", LOOKALIKES),
    "an unknown server, if strict": ([], True, "UNKNOWN_URL", LOOKALIKES),
    "a gateway's other service": (["/v1"], False, "UNKNOWN_URL", LOOKALIKES),
    "a provider's other API": ([""], False, "UNKNOWN_URL", FREE),
    "a further server": ([], False, "ANTHROPIC_FOUNDRY_BASE_URL", FREE),
}
OBJECTS = st.dictionaries(st.sampled_from(["text", "messages", "input"]), st.text(max_size=20))
BODIES = st.one_of(st.binary(max_size=100), OBJECTS.map(lambda value: json.dumps(value).encode()))


class Echo(BaseHTTPRequestHandler):
    """Responds with the request as it arrived."""

    def respond(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        while "transfer-encoding" in self.headers and not body.endswith(b"0\r\n\r\n"):
            body += self.rfile.readline()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{self.requestline}\n{self.headers}".encode() + body)

    do_GET = do_POST = do_PUT = respond  # noqa: N815

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def port():
    with ThreadingHTTPServer(("127.0.0.1", 0), Echo) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


def send_with_each_library(port, method, path, body, is_streamed):
    url = f"http://127.0.0.1:{port}{path}"
    headers = {"x-to": "ann", "content-type": "application/json"}

    def content():
        return iter([body]) if is_streamed else body

    async def chunks():
        yield body

    def async_content():
        return chunks() if is_streamed else body

    async def send_async():
        for library in (httpx, httpx2):
            async with library.AsyncClient(verify=False, trust_env=False) as client:
                echoes.append((await client.request(method, url, headers=headers, content=async_content())).content)
        async with aiohttp.request(method, url, headers=headers, data=async_content()) as response:
            echoes.append(await response.read())

    echoes = []
    for library in (httpx, httpx2):
        with library.Client(verify=False, trust_env=False) as client:
            echoes.append(client.request(method, url, headers=headers, content=content()).content)
    connection = HTTPConnection("127.0.0.1", port)
    connection.request(method, path, content(), headers)
    with connection.getresponse() as response:
        echoes.append(response.read())
    asyncio.run(send_async())
    return echoes


@pytest.mark.parametrize("setting", SETTINGS)
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data(), method=st.sampled_from(["POST", "PUT", "GET"]), body=BODIES, is_streamed=st.booleans())
def test_a_request_that_is_no_model_call_is_unchanged(
    cluster, port, monkeypatch, caplog, setting, data, method, body, is_streamed
):
    bases, strict, variable, paths = SETTINGS[setting]
    origin = f"http://127.0.0.1:{port}"
    for name in (*servers.VARIABLES, *servers.FURTHER_VARIABLES):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv(variable, origin)
    request = (port, method, data.draw(st.sampled_from(paths)) + "?to=ann", body, is_streamed)
    plain = send_with_each_library(*request)
    meter = cluster.meter(provider="openai")
    meter.instrument(*(origin + base for base in bases), strict=strict)
    try:
        assert send_with_each_library(*request) == plain
    finally:
        meter.uninstrument()
    assert all(body in echo for echo in plain)
    assert caplog.text == ""
