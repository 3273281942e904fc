"""The estimate of the cluster's time, as `sdk/fixtures/retries.json` specifies it."""

from email.utils import formatdate

import pytest

from runstate._core.runtime import clock
from runstate._core.transport.http import ClusterClock
from tests.sdk.support.fixtures import cases

EPOCH_SECONDS = 1_800_000_000


@pytest.mark.parametrize("case", cases("retries", "clocks"), ids=lambda case: case["name"])
def test_estimate_follows_the_dates_of_responses(case, monkeypatch):
    estimate = ClusterClock()
    for sent_ms, heard_ms, date_ms, expected_ms in case["responses"]:
        with monkeypatch.context() as patch:
            patch.setattr(clock, "now", lambda heard_ms=heard_ms: heard_ms / 1000)
            estimate.record(formatdate(EPOCH_SECONDS + date_ms / 1000, usegmt=True), sent_ms / 1000)
        assert round(1000 * (estimate.offset_seconds - EPOCH_SECONDS)) + heard_ms == expected_ms
