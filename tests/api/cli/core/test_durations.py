"""Parsing and formatting of durations and relative times."""

from argparse import ArgumentTypeError
from datetime import UTC, datetime

import pytest

from runstate_api.cli.core.durations import age, duration, format_duration, relative, whole_seconds, with_relative_times

NOW = datetime(2030, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("seconds", "shown"),
    [
        (-3, "0s"),
        (0.9, "0s"),
        (119, "119s"),
        (120, "2m"),
        (7_199, "119m"),
        (7_200, "2h"),
        (172_799, "47h"),
        (1e6, "11d"),
    ],
)
def test_formats_in_the_largest_unit_that_fits_twice(seconds: float, shown: str) -> None:
    assert format_duration(seconds) == shown


def test_formats_past_and_future_times() -> None:
    assert age("2030-01-01T11:57:00.000Z", NOW) == "3m"
    assert relative("2030-01-01T12:00:25.500Z", NOW) == "in 25s"
    assert relative("2030-01-01T11:59:00.000Z", NOW) == "60s ago"
    assert relative(None, NOW) is None


def test_timestamps_in_a_sentence_become_relative() -> None:
    sentence = "'w' has it, until 2030-01-01T12:00:25.500Z unless it renews; it is ready at 2030-01-01T15:00:00Z"
    assert with_relative_times(sentence, NOW) == "'w' has it, for 25s more unless it renews; it is ready in 3h"


def test_flags_accept_units_and_any_finite_number() -> None:
    assert [duration(text) for text in ("1h30m", "minute", "-1", ".5", "1e3")] == [5400, 60, -1, 0.5, 1000]
    with pytest.raises(ArgumentTypeError, match=r"^'1M' is ambiguous"):
        duration("1M")
    for text in ("soon", "nan", "inf", "٣"):
        with pytest.raises(ArgumentTypeError, match=f"^'{text}' is not a duration; use a number of seconds or a "):
            duration(text)


def test_a_flag_in_whole_seconds_is_not_rounded() -> None:
    assert whole_seconds("1.1h") == 3960
    with pytest.raises(ArgumentTypeError, match="'1500ms' is not a whole number of seconds"):
        whole_seconds("1500ms")
