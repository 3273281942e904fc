"""Points in time that users give: datetimes and timestamps, always with a time zone."""

from datetime import UTC, date, datetime, timedelta

import pytest

from runstate import ConfigError
from runstate.config.units import parse_deadline

MORNING = datetime(2030, 1, 31, 9, tzinfo=UTC)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (MORNING, MORNING),
        ("2030-01-31T09:00:00Z", MORNING),
        (" 2030-01-31 10:00+01:00\n", MORNING),
        ("2030-01-31t03:30:00 -0530", MORNING),
        ("2030-01-31T09:00:00.5z", MORNING + timedelta(milliseconds=500)),
        ("2030-01-31T09:00:00.000001999+00", MORNING + timedelta(microseconds=1)),
        ("2030", 2030.0),
        (timedelta(hours=2), 7200.0),
    ],
)
def test_a_deadline_is_a_point_in_time_or_a_duration(given, expected):
    assert parse_deadline(given, "deadline") == expected


@pytest.mark.parametrize(
    "given", [MORNING.replace(tzinfo=None), date(2030, 1, 31), "2030-01-31", "2030-01-31T09:00", "2030-02-31T09:00Z"]
)
def test_a_time_zone_is_never_guessed(given):
    with pytest.raises(ConfigError, match=r"^deadline: .*time zone"):
        parse_deadline(given, "deadline")
