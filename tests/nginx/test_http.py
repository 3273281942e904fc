"""The event stream, large bodies and released clients through nginx."""

import json
import ssl
from collections.abc import Iterator
from email.utils import parsedate_to_datetime
from pathlib import Path
from urllib.parse import quote

import httpx
import pytest

from chaos.harness.cluster import Space
from runstate_api.core.limits import BODY_BYTES
from tests.clients.program import ClientProgram
from tests.nginx.conftest import NAMES, Front


def connect(front: Front, space: Space) -> httpx.Client:
    return httpx.Client(
        base_url=front.url + space.path(""),
        headers={"Authorization": f"Bearer {space.key}"},
        verify=ssl.create_default_context(cafile=front.ca_file),
        trust_env=False,
        timeout=60,
    )


@pytest.fixture
def http(front: Front, space: Space) -> Iterator[httpx.Client]:
    with connect(front, space) as client:
        yield client


def test_the_stream_is_not_buffered(http: httpx.Client) -> None:
    with http.stream("GET", "/watch/stream") as stream:
        lines = stream.iter_lines()
        assert next(lines) == ": up to here"
        run = http.put("/runs/nightly").json()["id"]
        event = json.loads(next(line for line in lines if line.startswith("data: ")).removeprefix("data: "))
    assert event["aggregate"]["id"] == run


def test_the_largest_body_that_a_node_accepts_passes(http: httpx.Client) -> None:
    body = b'{"operations": []}'.ljust(BODY_BYTES)
    assert http.post("/batch", content=body).json() == {"results": []}


def test_documented_config_preserves_names_and_the_date(fronts: dict[str, Front], space: Space) -> None:
    with connect(fronts["documented"], space) as http:
        for name in NAMES:
            if name.startswith("../"):  # nginx picks the location by the resolved path
                assert http.put(f"/runs/{quote(name, safe='')}").status_code in (400, 404)
            else:
                assert http.put(f"/runs/{quote(name, safe='')}").json()["name"] == name
        headers = http.get("/scopes").headers
    assert parsedate_to_datetime(headers["Date"]) == parsedate_to_datetime(headers["X-Cluster-Date"])


def test_a_released_client_keeps_a_claim_with_a_slash(fronts: dict[str, Front], space: Space, tmp_path: Path) -> None:
    url = fronts["prefix"].url
    with ClientProgram("0.2.0", "claim_life.py", space, space.cluster.nodes[0], tmp_path, url, url) as program:
        seen = program.finish()
    assert (seen["renewed"], seen["generations"]) == (True, [1, 2, 3])
