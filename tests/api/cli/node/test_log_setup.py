"""A node's console and JSON log formats."""

import json
import logging
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster
from chaos.harness.http import call
from runstate_api.cli.node.log_setup import log_to_stderr


@pytest.fixture(autouse=True)
def root() -> Iterator[None]:
    """Restore pytest's own handlers after the test."""
    logger = logging.getLogger()
    before, level = logger.handlers[:], logger.level
    logger.handlers.clear()
    yield
    logger.handlers[:] = before
    logger.setLevel(level)


def log_all() -> None:
    logger = logging.getLogger("runstate.test")
    logger.debug("not this")
    logger.info("%s of %d", "one", 2)
    try:
        raise KeyError("ü")
    except KeyError:
        logger.exception("a defect", extra={"request_id": "req_1"})


def test_console_format_has_time_level_and_logger(capsys: pytest.CaptureFixture[str]) -> None:
    log_to_stderr("info")
    log_all()
    first, second, *traceback = capsys.readouterr().err.splitlines()
    time, _, rest = first.partition(" ")
    assert (len(time), time[-5], time[-1], rest) == (24, ".", "Z", "INFO runstate.test: one of 2")
    assert second.endswith(" ERROR runstate.test: a defect (req_1)")
    assert traceback[-1] == "KeyError: 'ü'"


def test_json_format_has_one_line_per_record(capsys: pytest.CaptureFixture[str]) -> None:
    log_to_stderr("info", "json")
    log_all()
    first, second = map(json.loads, capsys.readouterr().err.splitlines())
    assert first.pop("time").endswith("Z")
    assert first == {"level": "INFO", "logger": "runstate.test", "message": "one of 2"}
    assert second["requestId"] == "req_1"
    assert second["error"].splitlines()[-1] == "KeyError: 'ü'"


@pytest.mark.real_time("starts real nodes")
def test_request_is_logged_with_its_request_id(tmp_path: Path) -> None:
    options = {"log_level": "debug", "log_format": "json"}
    with Cluster(tmp_path / "cluster", count=1, options=options) as cluster:
        (node,) = cluster.start().nodes
        refused = call(node.url, "GET", "/v1/whoami", key="nobody's")
        assert node.program.terminate() == 0
        records = [json.loads(line) for line in node.program.output().splitlines()]
    request_id = refused.body["error"]["requestId"]
    (found,) = [record for record in records if record.get("requestId") == request_id]
    assert found["message"].startswith("whoami: 401 UNAUTHENTICATED in ")
