"""Next firing times of cron expressions, including daylight saving changes, and errors for invalid expressions."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from importlib.resources import files
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from runstate_cluster.replica.schedulers.cron import CronError, next_ms, normalize, validate

NOW_MS = 1_767_225_600_000  # 2026-01-01T00:00:00Z
NEW_YORK = "America/New_York"  # at 2:00 clocks go to 3:00 on 2026-03-08, and back to 1:00 on 2026-11-01


def ms(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp() * 1000)


def times(cron: str, zone: str, after: str, count: int) -> list[str]:
    """Return the expression's successive firing times, in the zone's local time."""
    found: list[str] = []
    at_ms: int | None = ms(after)
    for _ in range(count):
        assert at_ms is not None
        at_ms = next_ms(cron, zone, at_ms)
        assert at_ms is not None
        found.append(datetime.fromtimestamp(at_ms / 1000, ZoneInfo(zone)).isoformat(timespec="minutes"))
    return found


@pytest.mark.parametrize(
    ("cron", "after", "expected"),
    [
        ("30 2 * * *", "2025-12-31T23:59:59.999+00:00", "2026-01-01T02:30+00:00"),
        ("0 0 * * *", "2026-01-01T00:00+00:00", "2026-01-02T00:00+00:00"),
        ("0 0 * * *", "2025-12-31T23:59:59.999+00:00", "2026-01-01T00:00+00:00"),
        ("*/15 9-17 * * mon-fri", "2026-01-02T17:45+00:00", "2026-01-05T09:00+00:00"),
        ("0 12 L * *", "2026-01-31T12:00+00:00", "2026-02-28T12:00+00:00"),
        ("0 0 29 2 *", "2026-01-01T00:00+00:00", "2028-02-29T00:00+00:00"),
        ("0 0 13 * FRI", "2026-02-13T00:00+00:00", "2026-02-20T00:00+00:00"),  # either of the two days, as cron has it
    ],
)
def test_next_firing_time(cron: str, after: str, expected: str) -> None:
    assert times(cron, "UTC", after, 1) == [expected]


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("@hourly", ["2026-01-01T01:00", "2026-01-01T02:00"]),
        ("@daily", ["2026-01-02T00:00", "2026-01-03T00:00"]),
        (" @Midnight ", ["2026-01-02T00:00", "2026-01-03T00:00"]),
        ("@weekly", ["2026-01-04T00:00", "2026-01-11T00:00"]),
        ("@monthly", ["2026-02-01T00:00", "2026-03-01T00:00"]),
        ("@yearly", ["2027-01-01T00:00", "2028-01-01T00:00"]),
        ("@annually", ["2027-01-01T00:00", "2028-01-01T00:00"]),
        ("0 9 * * SAT-SUN", ["2026-01-03T09:00", "2026-01-04T09:00", "2026-01-10T09:00"]),
        ("0 9 * * 2,6-0", ["2026-01-03T09:00", "2026-01-04T09:00", "2026-01-06T09:00"]),
        ("0 9 * * fri-sun/2", ["2026-01-02T09:00", "2026-01-04T09:00", "2026-01-09T09:00"]),
    ],
)
def test_aliases_and_ranges_that_end_on_sunday(typed: str, expected: list[str]) -> None:
    assert times(normalize(typed), "UTC", "2026-01-01T00:00+00:00", len(expected)) == [f"{at}+00:00" for at in expected]


@pytest.mark.parametrize(
    "cron", ["0  9 * * mon-fri ", "0 9 * * 0-0", "0 9 * * SUN-SUN", "0 9 * * 1-05", "*/90 * * * *"]
)
def test_an_expression_that_cronsim_reads_is_stored_as_typed(cron: str) -> None:
    validate(cron, "UTC", NOW_MS)
    assert normalize(cron) == cron


def test_expression_uses_the_zones_local_time() -> None:
    assert times("0 9 * * *", "Asia/Tokyo", "2026-01-01T00:00+00:00", 1) == ["2026-01-02T09:00+09:00"]
    assert times("0 9 * * *", "Asia/Kathmandu", "2026-01-01T00:00+00:00", 1) == ["2026-01-01T09:00+05:45"]


# ---------------------------------------------------------------------- a skipped hour


def test_time_in_a_skipped_hour_fires_when_it_ends() -> None:
    assert times("30 2 * * *", NEW_YORK, "2026-03-07T00:00-05:00", 3) == [
        "2026-03-07T02:30-05:00",
        "2026-03-08T03:00-04:00",
        "2026-03-09T02:30-04:00",
    ]


def test_several_times_in_a_skipped_hour_fire_once() -> None:
    assert times("0,20,40 2 * * *", NEW_YORK, "2026-03-08T00:00-05:00", 2) == [
        "2026-03-08T03:00-04:00",
        "2026-03-09T02:00-04:00",
    ]


def test_interval_continues_across_a_skipped_hour() -> None:
    assert times("*/30 * * * *", NEW_YORK, "2026-03-08T01:00-05:00", 4) == [
        "2026-03-08T01:30-05:00",
        "2026-03-08T03:00-04:00",
        "2026-03-08T03:30-04:00",
        "2026-03-08T04:00-04:00",
    ]


def test_skipped_midnight_fires_at_one() -> None:
    assert times("0 0 * * *", "Africa/Cairo", "2026-04-23T00:00+02:00", 2) == [
        "2026-04-24T01:00+03:00",
        "2026-04-25T00:00+03:00",
    ]


# ---------------------------------------------------------------------- a repeated hour


def test_fixed_time_in_an_ambiguous_hour_fires_once() -> None:
    assert times("30 1 * * *", NEW_YORK, "2026-10-31T00:00-04:00", 3) == [
        "2026-10-31T01:30-04:00",
        "2026-11-01T01:30-04:00",
        "2026-11-02T01:30-05:00",
    ]


def test_interval_continues_through_an_ambiguous_hour() -> None:
    assert times("*/30 * * * *", NEW_YORK, "2026-11-01T00:30-04:00", 5) == [
        "2026-11-01T01:00-04:00",
        "2026-11-01T01:30-04:00",
        "2026-11-01T01:00-05:00",
        "2026-11-01T01:30-05:00",
        "2026-11-01T02:00-05:00",
    ]


@pytest.mark.parametrize("minute", [0, 29, 30, 59])
@pytest.mark.parametrize("cron", ["30 1 * * *", "0-59 1 * * *", "59 1 * * *"])
def test_fixed_time_does_not_fire_in_the_second_pass_of_an_ambiguous_hour(cron: str, minute: int) -> None:
    after = f"2026-11-01T01:{minute:02}-05:00"
    (found,) = times(cron, NEW_YORK, after, 1)
    assert found.startswith("2026-11-02T01:")


@settings(max_examples=150, deadline=None)
@given(
    zone=st.sampled_from((NEW_YORK, "Europe/Berlin", "Australia/Lord_Howe", "Africa/Cairo", "America/Havana", "UTC")),
    minute=st.integers(0, 2 * 366 * 24 * 60),
    cron=st.sampled_from(("* * * * *", "*/7 * * * *", "30 2 * * *", "0 0,1,2,3 * * *", "15 1 1 * *", "5 0-3 * * SUN")),
)
def test_next_time_is_the_earliest_future_match(zone: str, minute: int, cron: str) -> None:
    """Every earlier instant gives the same next time, so the result does not depend on when a leader computes it."""
    after_ms = NOW_MS + minute * 60_000
    found = next_ms(cron, zone, after_ms)
    assert found is not None
    assert found > after_ms
    for between_ms in {after_ms + 1, (after_ms + found) // 2, found - 1}:
        again = next_ms(cron, zone, between_ms)
        assert again is not None
        assert again >= found
        local = datetime.fromtimestamp(between_ms / 1000, ZoneInfo(zone))
        if (local + timedelta(hours=3)).utcoffset() == (local - timedelta(hours=3)).utcoffset():
            assert again == found


# ---------------------------------------------------------------------- invalid expressions


@pytest.mark.parametrize(
    ("cron", "why"),
    [
        ("", "fields"),
        ("* * * *", "fields"),
        ("0 * * * * *", "fields"),  # no seconds
        ("@reboot", "when your program starts"),
        ("@every 5m", "one of @hourly, @daily"),
        ("@daily 9", "unknown alias"),
        ("* * * * FRI-MON", "bad day-of-week"),
        ("* * * * 16-0", "bad day-of-week"),
        ("60 * * * *", "bad minute"),
        ("* 24 * * *", "bad hour"),
        ("* * 0 * *", "bad day-of-month"),
        ("* * * 13 *", "bad month"),
        ("* * * * 8", "bad day-of-week"),
        ("*/0 * * * *", "bad minute"),
        ("5-1 * * * *", "bad minute"),
        ("a * * * *", "bad minute"),
        ("² * * * *", "bad minute"),
        ("0 0 31 2 *", "bad day-of-month"),
        ("0 0 */20 * 1L", "fifty years"),
    ],
)
def test_rejects_an_invalid_expression(cron: str, why: str) -> None:
    with pytest.raises(CronError, match=why) as caught:
        validate(normalize(cron), "UTC", NOW_MS)
    assert caught.value.field == "cron"
    assert str(caught.value).startswith("cron: ")


@pytest.mark.parametrize(
    "zone",
    ["", "Europe", "europe/berlin", "Mars/Olympus", "../../etc/passwd", "/etc/localtime", "a\0b", "ü", "right/UTC"],
)
def test_rejects_an_invalid_time_zone(zone: str) -> None:
    with pytest.raises(CronError) as caught:
        validate("* * * * *", zone, NOW_MS)
    assert caught.value.field == "timeZone"


@settings(max_examples=200, deadline=None)
@given(st.text(alphabet="0123456789*/,-#LW ", max_size=40) | st.text(max_size=40))
def test_any_text_gives_a_future_time_or_a_cron_error(cron: str) -> None:
    found = None
    with suppress(CronError):
        found = next_ms(normalize(cron), NEW_YORK, NOW_MS)
    assert found is None or found > NOW_MS


def test_every_zone_of_the_database_can_be_used() -> None:
    for zone in files("tzdata").joinpath("zones").read_text().split():
        assert next_ms("30 2 * * *", zone, NOW_MS) is not None, zone


def test_no_firing_time_after_year_9999() -> None:
    last = datetime(9999, 12, 31, 23, 58, tzinfo=UTC)
    assert next_ms("0 0 * * *", "UTC", int(last.timestamp() * 1000)) is None
