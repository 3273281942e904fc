"""Precedence of connection settings, and that a key is never sent to another cluster's endpoint."""

from argparse import ArgumentParser, Namespace
from pathlib import Path

import pytest

from runstate_api.cli.client.settings import Connection, add_connection_options, find_connection, read_key_file
from runstate_api.cli.core.errors import CommandError

LOCAL = "http://127.0.0.1:1,http://127.0.0.1:2"


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    made = tmp_path / ".runstate"
    made.mkdir()
    (made / "env").write_text(
        f"RUNSTATE_BASE_URL=http://127.0.0.1:1\nRUNSTATE_ENDPOINTS={LOCAL}\n"
        "RUNSTATE_SPACE_ID=local-space\nRUNSTATE_OPERATOR_KEY=local-key\n"
    )
    return made


def arguments(*flags: str) -> Namespace:
    parser = ArgumentParser()
    add_connection_options(parser)
    parser.add_argument("--space")
    return parser.parse_args(flags)


def refusal(found: Namespace, environ: dict[str, str]) -> str:
    with pytest.raises(CommandError) as caught:
        find_connection(found, environ)
    return str(caught.value)


def test_reads_settings_from_the_local_directory(directory: Path) -> None:
    assert find_connection(arguments(), {}) == Connection(
        ("http://127.0.0.1:1", "http://127.0.0.1:2"), "local-key", "local-space"
    )


def test_the_environment_wins_over_the_directory(directory: Path) -> None:
    environ = {"RUNSTATE_ENDPOINTS": "https://a/, https://b", "RUNSTATE_OPERATOR_KEY": "k", "RUNSTATE_SPACE_ID": "s"}
    assert find_connection(arguments(), environ) == Connection(("https://a", "https://b"), "k", "s")


def test_a_named_directory_wins_over_the_environment(directory: Path) -> None:
    environ = {"RUNSTATE_ENDPOINTS": "https://a", "RUNSTATE_OPERATOR_KEY": "k", "RUNSTATE_SPACE_ID": "s"}
    found = find_connection(arguments("--data", str(directory)), environ)
    assert found == find_connection(arguments(), {})


def test_flags_win_over_all(directory: Path, tmp_path: Path) -> None:
    (tmp_path / "key").write_text("flag-key\n")
    flags = ("--endpoints", "http://flag:1", "--operator-key-file", str(tmp_path / "key"), "--space", "flag-space")
    environ = {"RUNSTATE_ENDPOINTS": "https://a", "RUNSTATE_OPERATOR_KEY": "k", "RUNSTATE_SPACE_ID": "s"}
    assert find_connection(arguments(*flags), environ) == Connection(("http://flag:1",), "flag-key", "flag-space")


def test_base_url_is_used_without_endpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert find_connection(arguments(), {"RUNSTATE_BASE_URL": "http://a:1"}) == Connection(("http://a:1",))


@pytest.mark.parametrize("flags", [(), ("--endpoints", "https://elsewhere")])
def test_the_directorys_key_is_not_sent_elsewhere(directory: Path, flags: tuple[str, ...]) -> None:
    found = find_connection(arguments(*flags), {"RUNSTATE_ENDPOINTS": "https://elsewhere"})
    assert found == Connection(("https://elsewhere",))


def test_pasted_exports_of_the_same_cluster_may_use_its_key(directory: Path) -> None:
    found = find_connection(arguments(), {"RUNSTATE_ENDPOINTS": LOCAL, "RUNSTATE_SPACE_ID": "pasted"})
    assert (found.operator_key, found.space_id) == ("local-key", "pasted")


def test_missing_endpoints_error_lists_every_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert refusal(arguments(), {}).startswith("no endpoints configured: pass --endpoints, set RUNSTATE_ENDPOINTS, or")


def test_named_directory_without_an_env_file_is_an_error(tmp_path: Path) -> None:
    data = tmp_path / "my cluster"
    said = refusal(arguments("--data", str(data)), {"RUNSTATE_ENDPOINTS": "https://a"})
    assert said == f"{data}/env does not exist; run `runstate up --data '{data}'` to create it"


@pytest.mark.parametrize("listed", ["127.0.0.1:7070", "ftp://a", "http://"])
def test_an_endpoint_must_be_a_url(listed: str) -> None:
    assert f"invalid endpoint {listed!r}" in refusal(arguments("--endpoints", listed), {})


def test_a_key_file_must_hold_a_key(directory: Path, tmp_path: Path) -> None:
    missing = refusal(arguments("--operator-key-file", str(tmp_path / "none")), {})
    assert "failed to read the key file" in missing
    (tmp_path / "empty").write_text("\n")
    assert refusal(arguments("--operator-key-file", str(tmp_path / "empty")), {}).endswith("is empty")


@pytest.mark.parametrize(
    "listed", ["http://127.0.0.1:99999", "http://[::1", "http://a b", "http://" + "a" * 300, "http://127.0.0.1:1/\nx"]
)
def test_malformed_endpoint_is_rejected(directory: Path, listed: str) -> None:
    assert f"invalid endpoint {listed!r}: expected a URL" in refusal(arguments("--endpoints", listed), {})


@pytest.mark.parametrize("flag", ["--endpoints", "--operator-key-file", "--data", "--space"])
def test_empty_flag_is_rejected(directory: Path, flag: str) -> None:
    """This is the result of `--space "$SPACE"` when the variable is unset."""
    assert refusal(arguments(flag, ""), {"RUNSTATE_SPACE_ID": "other"}) == f"{flag} must not be empty"


def test_key_with_invalid_characters_is_rejected_without_showing_it(directory: Path) -> None:
    for key in ("secr\x0bet", "secr\0et", "schlüssel"):
        (directory / "key").write_text(key)
        said = refusal(arguments("--operator-key-file", str(directory / "key")), {})
        assert said == "invalid operator key: it contains control or non-ASCII characters; copy it again"


def test_variables_from_a_sourced_file_with_crlf_endings_work(directory: Path) -> None:
    variables = {"ENDPOINTS": "http://127.0.0.1:1", "OPERATOR_KEY": "rsop_1", "API_KEY": "rsk_1", "SPACE_ID": "spc_1"}
    found = find_connection(arguments(), {f"RUNSTATE_{name}": f"{value}\r" for name, value in variables.items()})
    assert found == Connection(("http://127.0.0.1:1",), "rsop_1", "spc_1", "rsk_1")


def test_key_file_with_two_keys_yields_the_first(tmp_path: Path) -> None:
    (tmp_path / "key").write_text("rsop_the-old-one\nrsop_the-new-one\n")
    assert read_key_file(tmp_path / "key") == "rsop_the-old-one"
