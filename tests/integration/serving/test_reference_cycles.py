"""A node never collects old garbage, so no request, connection or failover may leave a reference cycle."""

import asyncio
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from urllib.request import install_opener

import pytest

from chaos.harness.builds import NO_PUBLIC_CAS
from chaos.harness.cluster import OPERATOR_KEY, Cluster, Node
from chaos.harness.garbage import collect_garbage
from chaos.harness.http import NO_RESPONSE
from chaos.harness.load.processes import Load
from chaos.harness.waiting import eventually
from chaos.soak_failures import Case, failure_cases, send_cases
from tests.cluster.support.certificates import Authority
from tests.integration.failover.test_kill import SHORT_LOG

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

# No collections at all, so that a cycle is found even if it usually dies young.
NODE = """
import runpy, chaos.harness.garbage_probe.sitecustomize
from runstate_api.core import limits
from runstate_cluster.runtime import gc_tuning
gc_tuning.THRESHOLDS, gc_tuning.INTERVAL_SECONDS = (0,), 3600
limits.HEAD_SECONDS = limits.BODY_SECONDS = 7  # short enough to wait for, and longer than a busy machine's stalls
limits.IDLE_SECONDS, limits.LEADER_WAIT_SECONDS, limits.TLS_HANDSHAKES = 20, 5, 100
runpy.run_module("runstate_api.cli", run_name="__main__")
"""
# msgspec leaves recursive closures when it first meets a type, and `json` when it indents the identity file.
HARMLESS = {"function", "cell", "tuple", "dict", "list", "set", "method", "builtin_function_or_method", "JSONEncoder"}


@pytest.fixture(params=["plain", "tls"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setenv("GARBAGE_REPORTS", str(tmp_path))
    options: dict[str, object] = dict(SHORT_LOG)
    if request.param == "tls":
        trusted, https = Authority.for_clients(tmp_path / "clients")
        monkeypatch.setenv("SSL_CERT_FILE", str(trusted))
        monkeypatch.setitem(NO_PUBLIC_CAS, "SSL_CERT_FILE", str(trusted))  # for the load generator
        install_opener(None)  # from Python 3.13, the default opener keeps the CAs that it first saw
        options |= https
    with Cluster(tmp_path / "cluster", options=options) as nodes:
        peers = Authority(tmp_path / "peers")
        for node in nodes.nodes:
            node.command = ("-c", NODE)
            if request.param == "tls":
                certificate, key = map(str, peers.sign(node.id))
                nodes.configure(node, tls_ca=str(peers.certificate), tls_certificate=certificate, tls_key=key)
        yield nodes.start()


def connect_as_strangers(cluster: Cluster, node: Node) -> None:
    """On the client and peer ports: send nonsense, distrust the certificate, and exceed the limit on handshakes."""
    with ExitStack() as stack:
        for address in (node.url.partition("://")[2], cluster.member_address(node)):
            host, port = address.split(":")
            *_, silent, confused, distrustful = (
                stack.enter_context(socket.create_connection((host, int(port)), 30)) for _ in range(110)
            )
            with suppress(OSError):
                confused.sendall(b"GARBAGE\r\n\r\n")
            with suppress(OSError):
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(distrustful, server_hostname=host).close()
            with suppress(ConnectionError):
                silent.recv(1)  # waits for the node's timeout


def test_failures_leave_no_garbage(cluster: Cluster, tmp_path: Path) -> None:
    def check(node: Node) -> None:
        eventually(lambda: node.metric("runstate_requests_in_flight") <= 1, within_seconds=30, what="an idle node")
        garbage = collect_garbage(node.program.pid, tmp_path)
        assert not {name: number for name, number in garbage.items() if name not in HARMLESS}

    space, (first, second, third) = cluster.space(), cluster.nodes
    first.text("/openapi.json")
    for node in cluster.nodes:
        collect_garbage(node.program.pid, tmp_path)  # what starting up leaves does not grow

    cases = failure_cases(first.url, space.id, space.key)
    timeouts = [replace(one, status=400) for one in cases if one.name in ("abandoned headers", "abandoned body")]
    assert asyncio.run(send_cases(first.url, [*cases, *timeouts])) == []
    connect_as_strangers(cluster, first)
    check(first)

    with Load(space, tmp_path / "load"):  # the third node will need a snapshot
        third.program.kill()
        cluster.wait_for_compaction()
        cluster.restart([third])
    backup = f"GET /admin/v1/backup HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {OPERATOR_KEY}\r\n\r\n".encode()
    asyncio.run(send_cases(first.url, [Case("backup", 200, [backup])]))
    for node in (second, third):
        assert node.operator_call("POST", "/cluster/transfer", {"nodeId": node.id}).status == 200
    for node in cluster.nodes:
        check(node)

    for node in (first, second):  # the third node dials these
        node.program.pause()
    with suppress(*NO_RESPONSE):
        space.call(third, "POST", "/scopes", {})  # its outcome is unknown
    asyncio.run(send_cases(third.url, [one for one in cases if one.name != "unread responses"]))
    assert space.call(third, "GET", "/scopes").status == 503
    cluster.heal()
    for node in cluster.nodes:
        check(node)
