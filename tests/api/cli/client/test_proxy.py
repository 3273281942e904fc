"""The commands behind a forward proxy, and with an untrusted certificate."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from chaos.harness.cli import operator_flags
from chaos.harness.cluster import Cluster
from runstate_api.cli import main
from runstate_api.cli.client.http import ApiResponseError, ClusterUnavailableError, RetryingClient, operator_call
from runstate_api.cli.client.proxy import direct, find_proxy
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from tests.cluster.support.certificates import Authority
from tests.forward_proxy import PASSWORD, ForwardProxy, closed_port, forward_proxy, tls_front

both_schemes = pytest.mark.parametrize("scheme", ["http", "https"])
NODE = "http://n1:7070"


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[ForwardProxy]:
    with forward_proxy(monkeypatch) as running:
        yield running


@pytest.fixture
def endpoint(scheme: str, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    authority, files = Authority.for_clients(tmp_path)
    monkeypatch.setenv("RUNSTATE_CA_FILE", str(authority))
    with tls_front(cluster.urls[0], *files.values()) as url:
        yield url if scheme == "https" else cluster.urls[0]


def operator_key(cluster: Cluster) -> str:
    return Path(operator_flags(cluster)[-1]).read_text().strip()


def test_the_flag_overrides_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"RUNSTATE_PROXY": "env", "http_proxy": "a:1", "no_proxy": "n2"}.items():
        monkeypatch.setenv(name, value)
    assert [getattr(find_proxy(flag)(NODE), "url", None) for flag in (None, "http://b:2")] == [
        "http://a:1",
        "http://b:2",
    ]
    assert find_proxy(None)("http://n2:7070") is None
    assert find_proxy("None") is direct


@pytest.mark.parametrize(
    ("flag", "source"), [("socks5://a:1", "--proxy"), (" ", "--proxy"), (None, "RUNSTATE_PROXY"), ("env", "http_proxy")]
)
def test_a_bad_value_is_a_usage_error_that_names_its_source(
    flag: str | None, source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"RUNSTATE_PROXY": "a:1", "http_proxy": "socks5://a:1", "no_proxy": ""}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(CommandError, match=f"^{source}") as caught:
        find_proxy(flag)(NODE)
    assert caught.value.exit_status == EXIT_USAGE


@both_schemes
def test_every_kind_of_command_uses_the_proxy(
    cluster: Cluster,
    endpoint: str,
    proxy: ForwardProxy,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    space, export = cluster.space(), str(tmp_path / "export")
    monkeypatch.setenv("RUNSTATE_ENDPOINTS", endpoint)
    monkeypatch.setenv("RUNSTATE_API_KEY", space.key)
    monkeypatch.setenv("RUNSTATE_OPERATOR_KEY", operator_key(cluster))
    monkeypatch.setenv("RUNSTATE_PROXY", proxy.url.replace(PASSWORD, "wr0ng"))
    for command in (
        ["status"],
        ["runs"],
        ["space", "list"],
        ["backup", str(tmp_path / "backup")],
        ["space", "export", space.id, export],
        ["space", "import", export, "--name", f"copy of {space.id}"],
    ):
        assert main(command) != 0
        output = "".join(capsys.readouterr())
        assert "rejected the credentials (HTTP 407)" in output
        assert "wr0ng" not in output
        assert main([*command, "--proxy", proxy.url]) == 0, capsys.readouterr()
    proxy.seen.clear()
    assert main(["node", "probe", "--config", str(cluster.nodes[0].config_path)]) == 0
    assert not proxy.seen


@both_schemes
@pytest.mark.parametrize("status", [404, 502])
def test_an_error_page_of_the_proxy_causes_a_failover(
    cluster: Cluster, scheme: str, endpoint: str, proxy: ForwardProxy, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runstate_api.cli.client.http.RETRY_DELAY_SECONDS", 0)
    with closed_port() as dead:
        proxy.statuses[dead] = status
        endpoints = (f"{scheme}://127.0.0.1:{dead}", endpoint)
        connection = Connection(endpoints, operator_key(cluster), proxy=find_proxy(proxy.url))
        with pytest.raises(ApiResponseError, match="NOT_FOUND"):  # the node's own error
            operator_call(connection, "GET", "/admin/v1/nothing")
        with closing(RetryingClient(connection, operator_key(cluster), "/admin/v1")) as client:
            assert client.call("GET", "/cluster")["members"]
    assert [str(dead) in target for _, target, _ in proxy.seen] == [True, False, True, False]


def test_a_series_of_calls_needs_no_retry_when_the_proxy_closes_each_connection(
    cluster: Cluster, proxy: ForwardProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runstate_api.cli.client.http.RETRY_TIMEOUT_SECONDS", -1)
    connection = Connection(tuple(cluster.urls), proxy=find_proxy(proxy.url))
    with closing(RetryingClient(connection, operator_key(cluster), "/admin/v1")) as client:
        assert all(client.call("GET", "/cluster")["members"] for _ in range(3))


def test_an_unreachable_proxy_is_named(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    with closed_port() as dead:
        assert main(["space", "list", *operator_flags(cluster), "--proxy", f"http://127.0.0.1:{dead}"]) != 0
    assert f"failed to connect to the proxy http://127.0.0.1:{dead}: connection refused" in capsys.readouterr().err


@pytest.mark.parametrize("scheme", ["https"])
def test_an_untrusted_certificate_ends_a_backup_or_import_at_once(
    cluster: Cluster, endpoint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("RUNSTATE_CA_FILE")
    assert main(["backup", str(tmp_path / "backup"), *operator_flags(cluster), "--endpoints", endpoint]) != 0
    assert "RUNSTATE_CA_FILE" in capsys.readouterr().err
    with pytest.raises(ClusterUnavailableError, match=r"(?s)^the node is unavailable.*RUNSTATE_CA_FILE"):
        RetryingClient(Connection((endpoint,)), "key", "").call("GET", "/healthz")
