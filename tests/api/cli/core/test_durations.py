"""Parsing and formatting of durations and relative times."""

from argparse import ArgumentTypeError
from datetime import UTC, datetime

import pytest

from runstate_api.cli.core.durations import age, duration, format_duration, relative, whole_seconds, with_relative_times
from tests.sdk.support.fixtures import cases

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


def test_flags_accept_the_durations_of_the_sdks() -> None:
    for given, milliseconds in cases("durations", "milliseconds"):
        assert duration(str(given)) * 1000 == pytest.approx(milliseconds), given
    for given in cases("durations", "ambiguous"):
        with pytest.raises(ArgumentTypeError, match="is ambiguous"):
            duration(given)
    for given in [*cases("durations", "invalid"), "nan", "inf"]:
        if given not in (-1, "-1"):  # each command checks its own range
            with pytest.raises(ArgumentTypeError, match="is not a duration"):
                duration(str(given))


def test_a_flag_in_whole_seconds_is_not_rounded() -> None:
    assert whole_seconds("1.1h") == 3960
    with pytest.raises(ArgumentTypeError, match="'1500ms' is not a whole number of seconds"):
        whole_seconds("1500ms")
