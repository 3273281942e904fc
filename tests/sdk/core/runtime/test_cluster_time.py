"""The client computes deadlines from the cluster's clock, because the local clock may be off by hours."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest

from runstate.testing import Server, server


@pytest.fixture
def ahead() -> Iterator[Server]:
    """A server whose clock is two hours ahead of this machine's from the start."""
    with server() as made:
        made.advance("2h")
        yield made


def test_reservation_deadline_uses_the_cluster_clock(ahead: Server) -> None:
    ask = ahead.client().budget("llm", lambda: "answer", reserve=1, limit=5)
    assert ask() == "answer"
    ahead.advance("1d")
    assert ask() == "answer"


def test_run_deadline_uses_the_cluster_clock(ahead: Server) -> None:
    state = ahead.client().run("nightly", deadline="90m").status().run
    assert state.state == "running"
    assert state.deadline is not None
    left = state.deadline - datetime.now(UTC) - timedelta(hours=2)
    assert timedelta(minutes=89) < left < timedelta(minutes=91)
