"""Computing the next time of an interval timer, and validating recurrence fields."""

from __future__ import annotations

import pytest

from runstate_statemachine.primitives.timers.recurrence import (
    CATCH_UP,
    SKIP,
    Recurrence,
    facts,
    from_request,
    next_occurrence,
)
from runstate_statemachine.schema.errors import ApiError

DAY_MS = 86_400_000


@pytest.mark.parametrize(
    ("at_ms", "after_ms", "expected_ms"),
    [
        (0, 0, 10_000),
        (0, 1, 10_000),
        (0, 9_999, 10_000),
        (0, 10_000, 20_000),
        (0, 10_001, 20_000),
        (3, 10_002, 10_003),
        (3, 10_003, 20_003),
        (7, 7 + 3_650 * DAY_MS, 10_007 + 3_650 * DAY_MS),
    ],
)
def test_next_occurrence_is_the_first_after_the_given_time(at_ms: int, after_ms: int, expected_ms: int) -> None:
    assert next_occurrence(10, at_ms, after_ms) == expected_ms


def test_next_occurrence_before_the_last_fails_an_assertion() -> None:
    with pytest.raises(AssertionError):
        next_occurrence(10, 1, 0)


def test_from_request_applies_defaults() -> None:
    assert from_request(None, None, None, None) is None
    assert from_request(5, None, None, None) == Recurrence(5, None, None, SKIP)
    assert from_request(5, None, None, CATCH_UP) == Recurrence(5, None, None, CATCH_UP)
    assert from_request(None, "* * * * *", None, None) == Recurrence(None, "* * * * *", "UTC", SKIP)
    assert from_request(None, "* * * * *", "Asia/Tokyo", CATCH_UP) == Recurrence(
        None, "* * * * *", "Asia/Tokyo", CATCH_UP
    )


@pytest.mark.parametrize(
    ("given", "field"),
    [
        ((5, "* * * * *", None, None), "cron"),
        ((5, None, "UTC", None), "timeZone"),
        ((None, None, "UTC", None), "timeZone"),
        ((None, None, None, SKIP), "missed"),
    ],
)
def test_validation_error_names_the_conflicting_field(
    given: tuple[int | None, str | None, str | None, str | None], field: str
) -> None:
    with pytest.raises(ApiError) as caught:
        from_request(*given)
    assert (caught.value.error.code, caught.value.message.partition(":")[0]) == ("VALIDATION_FAILED", field)


def test_facts_include_only_the_fields_that_are_set() -> None:
    assert facts(None) == {}
    assert facts(Recurrence(5, None, None, SKIP)) == {"everySeconds": 5, "missed": SKIP}
    assert facts(Recurrence(None, "* * * * *", "UTC", CATCH_UP)) == {
        "cron": "* * * * *",
        "timeZone": "UTC",
        "missed": CATCH_UP,
    }


def test_unacked_limit_depends_on_the_missed_policy() -> None:
    assert Recurrence(5, None, None, SKIP).unacked_max == 1
    assert Recurrence(5, None, None, CATCH_UP).unacked_max == 100
