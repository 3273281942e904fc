"""One line a minute about one trouble."""

import logging

import pytest

from runstate_cluster.runtime.log_throttle import AGAIN_SECONDS, KEPT_MAX, LINES_MAX, SHOWN_CHARACTERS, Complaints


def test_the_same_trouble_is_told_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    now = [0.0]
    complaints = Complaints(logging.getLogger("test"), lambda: now[0])
    for _ in range(5):
        complaints.tell("n2", "no answer")
    complaints.tell("n2", "another reason")
    complaints.tell("n3", "no answer")
    assert [record.getMessage() for record in caplog.records] == [
        "no connection with n2: no answer",
        "no connection with n2: another reason",
        "no connection with n3: no answer",
    ]
    now[0] = AGAIN_SECONDS
    complaints.tell("n2", "no answer")
    assert len(caplog.records) == 4


def test_trouble_after_it_was_over_is_news(caplog: pytest.LogCaptureFixture) -> None:
    complaints = Complaints(logging.getLogger("test"))
    complaints.tell("n2", "no answer")
    complaints.over("n3")
    complaints.tell("n2", "no answer")
    complaints.over("n2")
    complaints.tell("n2", "no answer")
    assert len(caplog.records) == 2


def test_it_remembers_a_bounded_number() -> None:
    complaints = Complaints(logging.getLogger("test"))
    for number in range(3 * KEPT_MAX):
        complaints.tell("stranger", f"garbage {number}")
    assert len(complaints._logged_at) <= KEPT_MAX


def test_nobody_fills_the_log_with_ever_new_reasons(caplog: pytest.LogCaptureFixture) -> None:
    now = [0.0]
    complaints = Complaints(logging.getLogger("test"), lambda: now[0])
    for number in range(1_000):
        complaints.tell("10.0.0.9", f"it belongs to cluster {number}")
        now[0] += 0.01
    assert len(caplog.records) == LINES_MAX
    assert "more about it is not told" in caplog.records[-1].getMessage()
    complaints.tell("n2", "no answer")
    assert len(caplog.records) == LINES_MAX + 1, "others are heard meanwhile"
    for number in range(1_000):
        complaints.tell(f"host {number}", "garbage")
    assert len(caplog.records) <= KEPT_MAX
    now[0] += AGAIN_SECONDS
    complaints.tell("10.0.0.9", "it belongs to cluster 1")
    assert caplog.records[-1].getMessage() == "no connection with 10.0.0.9: it belongs to cluster 1"


def test_what_a_stranger_says_is_one_short_line(caplog: pytest.LogCaptureFixture) -> None:
    complaints = Complaints(logging.getLogger("test"))
    complaints.tell("10.0.0.9", "one\nCRITICAL two\x1b[31m\u2028three" + "x" * 60_000)
    (record,) = caplog.records
    message = record.getMessage()
    assert message.startswith("no connection with 10.0.0.9: one?CRITICAL two?[31m?threexxx")
    assert len(message) < SHOWN_CHARACTERS + 50
