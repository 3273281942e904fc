"""Rendering of the `runstate top` view."""

from datetime import UTC, datetime
from typing import Any

import pytest

from runstate_api.cli.common.limits import money
from runstate_api.cli.observe.top import Overview, render

NOW = datetime(2030, 1, 1, 12, tzinfo=UTC)
CLUSTER: dict[str, Any] = {
    "health": "HEALTHY",
    "mayLose": 1,
    "refusesNewWork": False,
    "members": [{"id": "n1", "state": "leader", "lag": 0}, {"id": "n2", "state": "follower", "lag": 3}],
}
QUIET = Overview("s", NOW, {"attention": [], "counts": {}}, [], [], [], [], CLUSTER)


def queue(name: str, ready: int) -> dict[str, Any]:
    return {"name": name, "ready": ready, "delayed": 0, "leased": 0, "dead": 0, "needs": []}


def seen(**changes: Any) -> Overview:
    return Overview(**{field: changes.get(field, getattr(QUIET, field)) for field in Overview.__struct_fields__})


def test_idle_space_shows_no_alerts_or_queues() -> None:
    texts = [text for _, text in render(QUIET)]
    assert texts[0] == "s: no active alerts"
    assert "no queues" in texts
    assert texts[-2:] == ["cluster healthy; tolerates 1 more node failure", "n1 leader, n2 follower 3 behind"]


def test_alerts_come_first_with_relative_times() -> None:
    need = {
        "severity": "bad",
        "since": "2030-01-01T11:57:00.000Z",
        "message": "'w' has it, until 2030-01-01T12:00:09.500Z\x1b[2J",
    }
    shown = render(seen(attention={"attention": [need], "counts": {"STUCK": 2}}))
    assert shown[:2] == [("strong", "s: 2 active alerts"), ("bad", "  3m  'w' has it, for 9s more�[2J")]


def test_alerts_wrap_and_tables_are_truncated() -> None:
    need = {"severity": "bad", "since": "2030-01-01T11:57:00.000Z", "message": "word " * 12}
    full = seen(attention={"attention": [need], "counts": {"LOST": 1}}, queues=[queue("q" * 100, 1)])
    shown = render(full, 60)
    assert shown[1:3] == [("bad", "  3m" + "  word" + " word" * 10), ("bad", "      word")]
    assert max(len(text) for _, text in shown[4:6]) < 80


def test_alert_without_a_start_time_has_no_age() -> None:
    need = {"severity": "warn", "message": "92 % of the budget 'llm' is spent or reserved."}
    shown = render(seen(attention={"attention": [need], "counts": {"BUDGET": 1}}))
    assert shown[1] == ("warn", "      92 % of the budget 'llm' is spent or reserved.")


def test_longest_section_is_shortened_to_fit_the_terminal() -> None:
    full = seen(queues=[queue(f"q{number}", number) for number in range(30)])
    shown = render(full, 200, 12)
    assert len(shown) == 12
    texts = [text for _, text in shown]
    assert [text.split()[0] for text in texts[2:5]] == ["QUEUE", "q29", "q28"]
    assert ("quiet", "… and 25 more") in shown
    assert texts[-1].startswith("n1 leader")
    assert len(render(full)) > 30


@pytest.mark.parametrize(("minor", "scale", "shown"), [("1225", 2, "12.25"), ("5", 2, "0.05"), ("7", 0, "7")])
def test_money_is_exact(minor: str, scale: int, shown: str) -> None:
    assert money(minor, {"scale": scale}) == shown
    assert money("9223372036854775807", {"scale": 9}) == "9223372036.854775807"


def test_a_budget_shows_sub_cent_amounts() -> None:
    budget = {"name": "llm", "currency": "USD", "spent": "0.0004", "reserved": "0.004", "available": "0.0956"}
    assert any("0.0004 spent, 0.004 reserved" in text for _, text in render(seen(budgets=[budget])))
