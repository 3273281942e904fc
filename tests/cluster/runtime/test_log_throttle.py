"""Each connection failure is logged at most once a minute."""

import logging

import pytest

from runstate_cluster.runtime.log_throttle import (
    MAX_CHARACTERS,
    MAX_LINES,
    MAX_LINES_PER_PEER,
    WINDOW_S,
    ConnectionWarnings,
)


def test_logs_the_same_warning_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    now = [0.0]
    complaints = ConnectionWarnings(logging.getLogger("test"), lambda: now[0])
    for _ in range(5):
        complaints.warn("n2", "no answer")
    complaints.warn("n2", "another reason")
    complaints.warn("n3", "no answer")
    assert [record.getMessage() for record in caplog.records] == [
        "no connection with n2: no answer",
        "no connection with n2: another reason",
        "no connection with n3: no answer",
    ]
    now[0] = WINDOW_S
    complaints.warn("n2", "no answer")
    assert len(caplog.records) == 4


def test_reset_allows_the_warning_again(caplog: pytest.LogCaptureFixture) -> None:
    complaints = ConnectionWarnings(logging.getLogger("test"))
    complaints.warn("n2", "no answer")
    complaints.reset("n3")
    complaints.warn("n2", "no answer")
    complaints.reset("n2")
    complaints.warn("n2", "no answer")
    assert len(caplog.records) == 2


def test_history_is_bounded() -> None:
    complaints = ConnectionWarnings(logging.getLogger("test"))
    for number in range(3 * MAX_LINES):
        complaints.warn("stranger", f"garbage {number}")
    assert len(complaints._logged_at) <= MAX_LINES


def test_distinct_warnings_are_limited_per_peer_and_in_total(caplog: pytest.LogCaptureFixture) -> None:
    now = [0.0]
    complaints = ConnectionWarnings(logging.getLogger("test"), lambda: now[0])
    for number in range(1_000):
        complaints.warn("10.0.0.9", f"it belongs to cluster {number}")
        now[0] += 0.01
    assert len(caplog.records) == MAX_LINES_PER_PEER
    assert "suppressing further warnings" in caplog.records[-1].getMessage()
    complaints.warn("n2", "no answer")
    assert len(caplog.records) == MAX_LINES_PER_PEER + 1, "other failures must still be logged"
    for number in range(1_000):
        complaints.warn(f"host {number}", "garbage")
    assert len(caplog.records) <= MAX_LINES
    now[0] += WINDOW_S
    complaints.warn("10.0.0.9", "it belongs to cluster 1")
    assert caplog.records[-1].getMessage() == "no connection with 10.0.0.9: it belongs to cluster 1"


def test_untrusted_text_is_sanitized_and_truncated(caplog: pytest.LogCaptureFixture) -> None:
    complaints = ConnectionWarnings(logging.getLogger("test"))
    complaints.warn("10.0.0.9", "one\nCRITICAL two\x1b[31m\u2028three" + "x" * 60_000)
    (record,) = caplog.records
    message = record.getMessage()
    assert message.startswith("no connection with 10.0.0.9: one?CRITICAL two?[31m?threexxx")
    assert len(message) < MAX_CHARACTERS + 50
