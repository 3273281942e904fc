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


def test_money_is_held_for_work_whatever_the_machine_takes_for_the_time(ahead: Server) -> None:
    ask = ahead.client().budget("llm", lambda: "answer", reserve=1, limit=5)
    assert ask() == "answer"
    ahead.advance("1d")
    assert ask() == "answer"


def test_a_run_ends_as_much_later_as_it_was_told(ahead: Server) -> None:
    state = ahead.client().run("nightly", deadline="90m").status().run
    assert state.state == "running"
    assert state.deadline is not None
    left = state.deadline - datetime.now(UTC) - timedelta(hours=2)
    assert timedelta(minutes=89) < left < timedelta(minutes=91)
