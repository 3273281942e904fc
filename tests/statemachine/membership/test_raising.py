"""The entries by which a leader raises the feature level delete nothing."""

import pytest

from runstate_statemachine.membership import raising
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from runstate_statemachine.tenancy.spaces import SPACES
from tests.statemachine.runs.test_purging import configure, ended_run, exists, wait
from tests.statemachine.support.driver import Driver


def raise_level(driver):
    """Return the number of operations in each entry. After each, a request makes the space look for room."""
    sizes = []
    while driver.first.feature_level < FEATURE_LEVEL:
        results = driver.apply(raising.operations_towards(driver.first.store, FEATURE_LEVEL))
        assert not any(result.code for result in results)
        sizes.append(len(results))
        driver.do("runs.join", name="new")
        wait(driver, 3_600_000)
    return sizes


def purging_spaces(driver):
    return [space.name for space in driver.first.store.rows(SPACES).all() if space.settings.purges_automatically]


def test_a_space_that_filled_at_level_1_keeps_its_ended_runs_until_the_operator_allows_purges(monkeypatch):
    monkeypatch.setattr(raising, "SPACES_PER_ENTRY", 0)  # as if other spaces had filled the first entry
    driver = Driver(feature_level=1)
    run = ended_run(driver, "old")
    configure(driver, maxRecords=2)
    raise_level(driver)
    assert exists(driver, run)

    configure(driver, autoPurge=True)
    wait(driver, 1)
    assert not exists(driver, run)


@pytest.mark.parametrize("level", [1, 2, 3])
def test_spaces_from_before_the_purge_on_low_memory_get_auto_purge_turned_off_in_bounded_entries(level, monkeypatch):
    monkeypatch.setattr(raising, "SPACES_PER_ENTRY", 2)
    driver = Driver(feature_level=level)
    for number in range(4):
        driver.new_space(f"customer {number}")
    assert raise_level(driver) == [3, 3, 2, 1]
    assert purging_spaces(driver) == []
    driver.new_space("later")
    assert purging_spaces(driver) == ["later"]


@pytest.mark.parametrize("level", range(4, FEATURE_LEVEL))
def test_later_data_is_raised_by_one_operation_and_keeps_its_settings(level):
    driver = Driver(feature_level=level)
    assert raise_level(driver) == [1]
    assert len(purging_spaces(driver)) == 1
