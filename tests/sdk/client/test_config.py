"""Settings come from code or the environment, and errors name the missing or invalid option."""

import pickle  # noqa: TID251  users hand handles to other processes
from pathlib import Path

import pytest

from runstate import AsyncRunstate, ConfigError, Runstate, resolve_config

NEEDED = {"RUNSTATE_API_KEY": "rsk_1", "RUNSTATE_SPACE_ID": "spc_1"}


@pytest.fixture(autouse=True)
def _environ(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("API_KEY", "SPACE_ID", "ENDPOINTS", "BASE_URL", "RUN"):
        monkeypatch.delenv(f"RUNSTATE_{name}", raising=False)
    for name, value in NEEDED.items():
        monkeypatch.setenv(name, value)


def test_environment_supplies_options_that_code_omits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNSTATE_BASE_URL", "http://one:1/")
    monkeypatch.setenv("RUNSTATE_RUN", " nightly ")
    config = resolve_config(api_key="rsk_2")
    assert (config.api_key, config.space_id, config.run) == ("rsk_2", "spc_1", "nightly")
    assert (config.endpoints, config.base_url) == (("http://one:1",), "http://one:1")
    assert resolve_config(api_key="rsk_3\n", space_id=" ").api_key == "rsk_3", "as it was read from a file"
    monkeypatch.setenv("RUNSTATE_ENDPOINTS", "http://a:1, http://b:2/,http://a:1")
    assert resolve_config().endpoints == ("http://a:1", "http://b:2")
    assert resolve_config(base_url="https://c").endpoints == ("https://c",)
    assert resolve_config(base_url="https://c", endpoints=["http://d", "http://e"]).endpoints == (
        "http://d",
        "http://e",
    )


def test_default_options() -> None:
    config = resolve_config()
    assert (config.endpoints, config.run) == (("http://127.0.0.1:7070",), "default")
    assert (config.timeout, config.request_timeout_ms, config.retries) == (30.0, 10_000, None)
    assert resolve_config(timeout="500ms").attempt_seconds == 0.5
    assert resolve_config(request_timeout_ms=60_000).timeout == 60.0


@pytest.mark.parametrize(
    ("options", "what"),
    [
        ({"endpoints": ""}, "endpoints: must contain at least one URL"),
        ({"endpoints": []}, "endpoints: must contain at least one URL"),
        ({"base_url": "localhost:7070"}, "base_url: 'localhost:7070' is not a valid node URL"),
        ({"base_url": "ftp://x"}, "base_url"),
        ({"base_url": "http://x:port"}, "base_url"),
        ({"endpoints": "http://a b"}, "endpoints"),
        ({"run": ""}, "run: must be a name"),
        ({"run": "x" * 257}, "run: must be a name"),
        ({"worker": ""}, "worker: must be a name"),
        ({"holder": 5}, "holder: must be a name"),
        ({"timeout": "soon"}, "timeout: 'soon' is not a duration"),
        ({"timeout": 0}, "timeout: must be more than 0"),
        ({"retries": -1}, "retries: must be a whole number, 0 or more"),
        ({"retries": True}, "retries"),
        ({"request_timeout_ms": 0}, "request_timeout_ms: must be a whole number, 1 or more"),
        ({"api_key": "rsk_1\nX: y"}, "api_key: must not contain whitespace"),
        ({"space_id": "spc 1"}, "space_id: must not contain whitespace"),
        ({"colour": "red"}, "colour: unknown option"),
    ],
)
def test_invalid_option_is_named(options: dict[str, object], what: str) -> None:
    with pytest.raises(ConfigError, match=what):
        resolve_config(**options)


@pytest.mark.parametrize("name", NEEDED)
def test_missing_setting_is_named(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv(name, "  ")
    with pytest.raises(ConfigError, match=name):
        resolve_config()
    with pytest.raises(ConfigError, match=name):
        AsyncRunstate()
    client = Runstate()  # the default client is created before any configuration is possible
    with pytest.raises(ConfigError, match=name):
        client.scopes.create()


def test_worker_name_is_generated_unless_given(monkeypatch: pytest.MonkeyPatch) -> None:
    assert AsyncRunstate().holder.startswith("worker-")
    assert AsyncRunstate(holder="h").holder == "h"
    assert Runstate(worker="w", holder="h").holder == "w"
    assert "-" in Runstate().holder


def test_api_key_stays_out_of_reprs() -> None:
    config = resolve_config(api_key="rsk_secret")
    assert "rsk_secret" not in repr(config)
    assert "rsk_secret" not in repr(Runstate(api_key="rsk_secret")._space.session.options)


def test_options_can_be_changed_later() -> None:
    client = Runstate()
    assert client.space_id == "spc_1"
    client.configure(space_id="spc_2", worker=None)
    assert client.space_id == "spc_2"
    with pytest.raises(ConfigError, match="colour"):
        client.configure(colour="red")


def test_unpickled_handles_share_one_session() -> None:
    first = Runstate(api_key="rsk_9", space_id="spc_9", endpoints=["http://a", "http://b"])
    handle = pickle.loads(pickle.dumps(first.scope("scp_1").claim("k")))
    again = pickle.loads(pickle.dumps(first.scope("scp_1").claim("k")))
    assert (handle.scope_id, handle.key) == ("scp_1", "k")
    assert handle._space.session is again._space.session
    assert handle._space.session.config.endpoints == ("http://a", "http://b")
    assert handle._space.session.id != first._space.session.id


def test_the_payload_store_is_a_url_or_an_absolute_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNSTATE_PAYLOAD_STORE", "s3://bucket/prefix")
    assert resolve_config().payload_store == "s3://bucket/prefix"
    assert resolve_config(payload_store=Path("payloads")).payload_store == str(Path.cwd() / "payloads")
    with pytest.raises(ConfigError, match="payload_store: must be a URL"):
        resolve_config(payload_store="")
