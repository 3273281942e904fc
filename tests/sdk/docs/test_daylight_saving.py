"""Run the schedule of `reference/jobs.md` through the next changes of daylight saving time, on a virtual clock."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

import runstate
import runstate.testing
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import sections

pytestmark = pytest.mark.slow

BERLIN = ZoneInfo("Europe/Berlin")
DAY = timedelta(days=1)


def next_change(shift_hours):
    """Return noon UTC of the day of a coming change that moves the clocks by this much."""
    today = datetime.now(UTC).replace(hour=12, minute=0, second=0, microsecond=0)
    noons = [(today + days * DAY).astimezone(BERLIN) for days in range(3, 380)]
    shift = timedelta(hours=shift_hours)
    return next(new for old, new in pairwise(noons) if new.utcoffset() - old.utcoffset() == shift).astimezone(UTC)


@pytest.mark.parametrize(
    ("shift_hours", "expected"),
    [(1, ["02:30 CET", "03:00 CEST", "02:30 CEST"]), (-1, ["02:30 CEST", "02:30 CEST", "02:30 CET"])],
    ids=["skipped", "repeated"],
)
def test_fixed_time_runs_once_on_the_day_of_a_change(shift_hours, expected):
    (block,) = dict(sections((DOCS / "reference/jobs.md").read_text(encoding="utf-8")))["Daylight saving"]
    noon, sent = next_change(shift_hours), []
    with runstate.testing.server() as server:
        server.advance(noon - 2 * DAY - datetime.now(UTC))
        exec(block.text, {})
        client = server.client()
        backups = client.scope(client.run_id()).mailbox("backups")
        for hours in [
            11,
            *[1] * 3,
            21,
            *[1] * 3,
            21,
            *[1] * 3,
        ]:  # hourly at night: an unfinished job would hide a repeat
            server.advance(timedelta(hours=hours))
            if work := backups.admit():
                sent.append(datetime.fromisoformat(work.delivery.data).astimezone(BERLIN))
                work.delivery.complete()
    assert [time.date() for time in sent] == [(noon + days * DAY).date() for days in (-1, 0, 1)]
    assert [f"{time:%H:%M %Z}" for time in sent] == expected
