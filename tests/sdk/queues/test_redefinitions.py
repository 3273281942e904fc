"""A queue that gets a second handler: by mistake, at a reload, or in a notebook while a worker runs."""

import importlib
import sys
from functools import partial

import pytest

from runstate import ConfigError
from tests.sdk.support.workers import serving


def run_cell(client, name, result, **options):
    notebook = {"__name__": "__main__", "define": client.queue(name, **options)}
    exec(f"@define\ndef answer(_):\n    return {result!r}", notebook)
    return notebook["answer"]


def summarize(text, prefix="summary"):
    return f"{prefix} of {text}"


def translate(text):
    return f"translation of {text}"


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (summarize, translate),
        (partial(summarize, prefix="summary"), partial(summarize, prefix="title")),
        (lambda text: f"summary of {text}", lambda text: f"title of {text}"),
    ],
    ids=["functions", "arguments", "lambdas"],
)
def test_a_second_handler_is_refused_until_the_worker_of_the_first_has_stopped(client, name, first, second):
    summaries = client.queue(name, first)
    client.queue(name, first)
    with pytest.raises(ConfigError, match="Give each handler its own queue name"):
        client.agent(name, second)
    with serving(client):
        assert summaries("a contract") == "summary of a contract"
    client.queue(name, second)


def test_a_reloaded_module_replaces_its_handler(client, name, tmp_path, monkeypatch):
    source = tmp_path / "reloaded_handlers.py"
    source.write_text("handle = lambda _: 'old'")
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module(source.stem)
    try:
        queue = client.queue(name, module.handle)
        source.write_text("handle = lambda _: 'edited'")
        client.queue(name, importlib.reload(module).handle)
    finally:
        del sys.modules[source.stem]
    with serving(client):
        assert queue(1) == "edited"


def test_running_worker_adopts_the_new_handler(client, name, caplog):
    old = run_cell(client, name, "old")
    with serving(client):
        assert old(1) == "old"
        assert run_cell(client, name, "new")(2) == "new"
        assert not caplog.messages
        assert run_cell(client, name, "newest", concurrency=4)(3) == "newest"
    (warning,) = caplog.messages
    assert "keeps its concurrency=" in warning


@pytest.mark.parametrize("why", ["explicit queues", "another client", "durable"])
def test_warns_if_the_worker_keeps_the_earlier_handler(client, memory_server, name, caplog, why):
    old = run_cell(client, name, "old")
    with memory_server.client(run=name) as other:
        with serving(client, queues=[old] if why == "explicit queues" else None):
            old(1)
            new = run_cell(other if why == "another client" else client, name, "new", durable=why == "durable")
            assert new(2) == "old"
        run_cell(other, name, "after the worker has stopped")
    (warning,) = caplog.messages
    assert "a running worker keeps the earlier handler" in warning
