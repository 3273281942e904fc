"""The forward proxy setting, and failures that retries cannot mend."""

import asyncio
import base64
import logging
import multiprocessing
import traceback
from concurrent.futures import ProcessPoolExecutor
from urllib.parse import urlsplit

import pytest

import runstate
import runstate.testing
from runstate import AsyncRunstate, AuthError, ConfigError, Runstate, UnavailableError, resolve_config
from runstate._core.transport.retrying import FEATURE_LEVEL
from runstate.config import Options
from runstate.mcp.settings import Settings
from tests.cluster.support.certificates import Authority
from tests.forward_proxy import AUTHORIZATION, PASSWORD, SILENT, closed_port, forward_proxy, tls_front
from tests.sdk.support.fixtures import cases

pytestmark = pytest.mark.slow

both_schemes = pytest.mark.parametrize("scheme", ["http", "https"])


@pytest.fixture(autouse=True)
def proxy(memory_server, monkeypatch):
    with forward_proxy(monkeypatch) as running:
        yield running


@pytest.fixture(scope="module")
def secure(memory_server, tmp_path_factory):
    """The options of a client that reaches the server over HTTPS."""
    authority, files = Authority.for_clients(tmp_path_factory.mktemp("certificates"))
    with tls_front(memory_server.url, *files.values()) as url:
        yield {"endpoints": url, "ca_file": str(authority)}


@pytest.fixture
def options(scheme, memory_server, secure, proxy):
    return (secure if scheme == "https" else {"endpoints": memory_server.url}) | {"proxy": proxy.url}


@pytest.fixture
def dead():
    with closed_port() as port:
        yield port


@pytest.fixture
def choose(monkeypatch):
    def choose(setting, variables, endpoint="http://n1:7070"):
        for name, value in {"RUNSTATE_PROXY": setting, **variables}.items():
            monkeypatch.setenv(name, value)
        return resolve_config(endpoints=endpoint).proxies.get(endpoint)

    return choose


def failure(*, known_level: int = 0, **options) -> UnavailableError:
    """Return the error of a write. Unless the client knows the cluster's level, its first request is a read."""
    with Runstate(**options) as client:
        client._space.session.transport._http.feature_level = known_level
        with pytest.raises(UnavailableError) as caught:
            client.scopes.create()
    return caught.value


def everything_about(error: BaseException | None) -> str:
    if error is None:
        return ""
    return (
        repr(error)
        + "".join(traceback.format_exception(error))
        + everything_about(error.__cause__ or error.__context__)
    )


@pytest.mark.parametrize(("setting", "variables", "endpoint", "url"), cases("proxies", "chosen"))
def test_the_setting_chooses_the_proxy(choose, setting, variables, endpoint, url):
    assert getattr(choose(setting, variables, endpoint), "url", None) == url


@pytest.mark.parametrize(("listed", "endpoint", "exempt"), cases("proxies", "exempt"))
def test_no_proxy_exempts_endpoints(choose, listed, endpoint, exempt):
    assert (choose("env", {"all_proxy": "a:1", "NO_PROXY": listed}, endpoint) is None) == exempt


@pytest.mark.parametrize(("setting", "credentials"), cases("proxies", "credentials"))
def test_credentials_are_decoded(choose, setting, credentials):
    assert choose(setting, {}).authorization == (
        credentials and "Basic " + base64.b64encode(credentials.encode()).decode()
    )


@pytest.mark.parametrize(("setting", "variables", "message"), cases("proxies", "invalid"))
def test_a_bad_value_is_rejected_and_not_shown(choose, setting, variables, message):
    with pytest.raises(ConfigError, match=message) as caught:
        choose(setting, variables)
    assert PASSWORD not in everything_about(caught.value)


def test_the_option_overrides_the_variable_and_stays_out_of_reprs(proxy, monkeypatch):
    monkeypatch.setenv("RUNSTATE_PROXY", "socks5://a:1")
    assert resolve_config(proxy="none").proxies == {}
    shown = repr([Options(proxy=proxy.url), resolve_config(proxy=proxy.url)])
    assert f"127.0.0.1:{proxy.server_port}" in shown
    assert PASSWORD not in shown
    assert AUTHORIZATION not in shown
    with pytest.raises(ConfigError, match="proxy: must be a string"):
        resolve_config(proxy={"http": proxy.url})


@both_schemes
def test_calls_errors_and_events_pass_through_the_proxy(options, scheme, proxy):
    async def main():
        async with AsyncRunstate(**options) as client:
            runs = await asyncio.gather(*(client.scopes.create() for _ in range(3)))
            assert len({run.id for run in runs}) == 3

    asyncio.run(main())
    assert proxy.seen
    with Runstate(**options, run=scheme) as client:
        events = client.events()
        with client.scopes.join(scheme).claim("file:a"):
            assert any(event.type == "claim.acquired" for event in events)
    with Runstate(**options, api_key="rsk_unknown") as stranger, pytest.raises(AuthError):
        stranger.scopes.create()
    tunnels = {(method == "CONNECT", "Authorization" not in headers) for method, _, headers in proxy.seen}
    assert tunnels == {(scheme == "https",) * 2}
    assert scheme == "https" or all(headers["Connection"] == "close" for _, _, headers in proxy.seen)


def test_env_is_opt_in_and_ignores_netrc(proxy, monkeypatch, tmp_path):
    (tmp_path / ".netrc").write_text(f"default login ann password {PASSWORD}\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("NETRC", str(tmp_path / ".netrc"))
    monkeypatch.setenv("http_proxy", f"127.0.0.1:{proxy.server_port}")
    with Runstate() as client:
        client.scopes.create()
    assert not proxy.seen
    assert "requires credentials (HTTP 407)" in failure(proxy="env").message
    assert proxy.seen[0][2]["Authorization"].startswith("Bearer ")


def test_in_memory_server_bypasses_the_proxy_unless_configured(proxy, monkeypatch):
    monkeypatch.setenv("RUNSTATE_PROXY", proxy.url)
    with runstate.testing.server(), Runstate() as client:
        runstate.run_id(), client.run_id()
        assert not proxy.seen
        runstate.configure(proxy=proxy.url)
        runstate.status()
    assert proxy.seen


@pytest.mark.slow
def test_a_child_process_uses_the_proxy_of_a_pickled_client(proxy):
    with Runstate(proxy=proxy.url) as client, ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        assert pool.submit(Runstate.run_id, client).result()
    assert proxy.seen


def test_the_mcp_server_reads_the_proxy_from_its_env_file(proxy, tmp_path):
    (tmp_path / "env").write_text(f"RUNSTATE_API_KEY=k\nRUNSTATE_SPACE_ID=s\nRUNSTATE_PROXY={proxy.url}\n")
    assert Settings(env_file=tmp_path / "env").client_options("ann").proxy == proxy.url


@both_schemes
@pytest.mark.parametrize("status", [404, 500, 502, 503, 504])
def test_an_error_page_of_the_proxy_causes_a_failover(options, scheme, proxy, dead, status):
    proxy.statuses[dead] = status
    with Runstate(**options | {"endpoints": [f"{scheme}://127.0.0.1:{dead}", options["endpoints"]]}) as client:
        assert client.scopes.create().id
    assert str(dead) in proxy.seen[0][1]


@both_schemes
@pytest.mark.parametrize("status", [403, 502, SILENT])
def test_the_outcome_is_unknown_only_if_the_proxy_had_the_request(options, scheme, proxy, status):
    proxy.statuses[urlsplit(options["endpoints"]).port] = status
    limits = {403: {"timeout": "1h"}, 502: {"retries": 0}, SILENT: {"retries": 0, "request_timeout_ms": 500}}[status]
    error = failure(known_level=FEATURE_LEVEL, **options, **limits)
    assert f"the proxy http://127.0.0.1:{proxy.server_port}" in error.message
    if status != SILENT:  # a stalled machine can pass both timeouts at once, and then the outcome counts as unknown
        assert error.outcome_unknown == (scheme == "http")
    assert error.outcome_unknown or scheme == "https"


@both_schemes
def test_a_wrong_password_fails_at_once_and_is_not_shown(options, proxy, caplog):
    caplog.set_level(logging.DEBUG)
    error = failure(**options | {"proxy": proxy.url.replace(PASSWORD, "wr0" + "ng")}, timeout="1h")
    assert "rejected the credentials (HTTP 407)" in error.message
    assert (error.outcome_unknown, len(proxy.seen)) == (False, 1)
    for secret in ("wr0ng", proxy.seen[0][2]["Proxy-Authorization"]):
        assert secret not in everything_about(error) + caplog.text


def test_a_rejection_does_not_hide_an_earlier_unknown_outcome(memory_server, secure, proxy):
    proxy.statuses = {urlsplit(memory_server.url).port: 502, urlsplit(secure["endpoints"]).port: 407}
    endpoints = [memory_server.url, secure["endpoints"]]
    error = failure(known_level=FEATURE_LEVEL, endpoints=endpoints, proxy=proxy.url, retries=1)
    assert (error.outcome_unknown, "HTTP 407" in error.message) == (True, True)


@pytest.mark.usefixtures("short_backoff")
@both_schemes
def test_an_unreachable_proxy_is_not_mistaken_for_a_stopped_cluster(options, dead, capsys):
    error = failure(**options | {"proxy": f"http://ann:{PASSWORD}@127.0.0.1:{dead}"}, retries=4)
    assert f"failed to connect to the proxy http://127.0.0.1:{dead}" in error.message
    assert (error.outcome_unknown, PASSWORD in everything_about(error), capsys.readouterr().err) == (False, False, "")


@pytest.mark.parametrize("proxied", [False, True])
def test_an_untrusted_certificate_fails_at_once_also_in_a_batch(secure, proxy, proxied):
    async def main():
        options = {"endpoints": secure["endpoints"], "proxy": proxy.url if proxied else "none"}
        async with AsyncRunstate(**options, timeout="1h") as client:
            return await asyncio.gather(*(client.scopes.create() for _ in range(3)), return_exceptions=True)

    for error in asyncio.run(main()):
        assert (type(error), error.outcome_unknown) == (UnavailableError, False)
        assert "certificate is not trusted" in error.message
        assert "RUNSTATE_CA_FILE" in error.message


def test_an_untrusted_node_is_skipped_and_reported_before_a_stopped_one(memory_server, secure, dead):
    with Runstate(endpoints=[secure["endpoints"], memory_server.url]) as client:
        assert client.scopes.create().id
    assert (
        "RUNSTATE_CA_FILE" in failure(endpoints=[secure["endpoints"], f"https://127.0.0.1:{dead}"], retries=1).message
    )
