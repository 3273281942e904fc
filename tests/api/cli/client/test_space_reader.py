"""`SpaceReader`: API key lookup, failover and pagination."""

import json
from pathlib import Path

import pytest

from runstate_api.cli.client.settings import Connection
from runstate_api.cli.client.space_reader import SpaceReader, segment
from runstate_api.cli.core.errors import CommandError
from tests.api.support.cli_space import Space
from tests.forward_proxy import closed_port


def test_api_key_determines_the_space(space: Space, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNSTATE_SPACE_ID", "another")
    run = space.scope()
    assert json.loads(space.run("runs", "--json").out)[0]["id"] == run


def test_api_key_can_come_from_a_file(space: Space, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RUNSTATE_API_KEY")
    refused = space.run("runs")
    assert refused.status == 64
    assert refused.err.startswith("runstate: this command requires an API key: set RUNSTATE_API_KEY")
    (tmp_path / "key").write_text(space.server.api_key + "\n")
    assert space.run("runs", "--api-key-file", "key").status == 0


def test_unknown_key_is_reported_in_one_line(space: Space, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNSTATE_API_KEY", "rsk_wrong")
    refused = space.run("runs")
    assert refused.status == 70
    assert refused.err.startswith("runstate: UNAUTHENTICATED: ")
    assert len(refused.err.splitlines()) == 1


def test_responding_endpoint_is_tried_first(space: Space) -> None:
    with closed_port() as port:
        down = f"http://127.0.0.1:{port}"
        reader = SpaceReader(Connection((down, space.server.url), api_key=space.server.api_key))
    assert reader.endpoints == (space.server.url, down)
    assert (reader.id, reader.name) == (space.server.space_id, "tests")


def test_rows_span_pages_up_to_the_limit(space: Space, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runstate_api.cli.client.space_reader.PAGE_ROWS", 2)
    for number in range(5):
        space.scope(f"r{number}")
    reader = SpaceReader(Connection((space.server.url,), api_key=space.server.api_key))
    assert [run["name"] for run in reader.rows("/scopes", "scopes")] == ["r0", "r1", "r2", "r3", "r4"]
    assert [run["name"] for run in reader.rows("/scopes", "scopes", 3)] == ["r0", "r1", "r2"]


def test_unreachable_node_is_an_error() -> None:
    with closed_port() as port, pytest.raises(CommandError, match="the node is unavailable"):
        SpaceReader(Connection((f"http://127.0.0.1:{port}",), api_key="k"))


def test_user_input_is_quoted_as_one_path_segment() -> None:
    assert segment("a/../b ?ü\udcff") == "a%2F..%2Fb%20%3F%C3%BC%FF"
