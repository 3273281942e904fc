"""A handler that is edited and defined again while a worker runs, as in a notebook."""

import pytest

from tests.sdk.support.workers import serving


def run_cell(client, name, result, **options):
    notebook = {"__name__": "__main__", "define": client.queue(name, **options)}
    exec(f"@define\ndef answer(_):\n    return {result!r}", notebook)
    return notebook["answer"]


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
