"""The bounds of the settings history. `scripts/earlier_settings.txt` shows how declarations use it."""

from runstate_statemachine.core import settings_history
from runstate_statemachine.core.settings_history import SETTINGS_HISTORIES, VALUES_MAX
from tests.statemachine.support.driver import Driver


def accepted(driver: Driver, units: int) -> bool:
    return driver.do("permits.declare", name="browser", units=units, accept_earlier=True).status == 200


def test_keeps_the_original_value_and_the_latest_ones() -> None:
    driver = Driver(reload_every=20, checked=False)
    pool = driver.do("permits.create", name="browser", units=1)["id"]
    for units in range(2, 51):
        driver.do("permits.resize", permit_id=pool, units=units)
    assert [units for units in range(1, 52) if accepted(driver, units)] == [1, *range(51 - VALUES_MAX, 51)]


def test_alternating_values_evict_nothing() -> None:
    driver = Driver(reload_every=20, checked=False)
    pool = driver.do("permits.create", name="browser", units=1)["id"]
    for units in [2, *[3, 4] * VALUES_MAX]:
        driver.do("permits.resize", permit_id=pool, units=units)
    assert accepted(driver, 2)


def test_a_value_replaced_at_level_1_is_not_remembered() -> None:
    driver = Driver(feature_level=1)
    pool = driver.do("permits.create", name="browser", units=1)["id"]
    driver.do("permits.resize", permit_id=pool, units=2)
    assert driver.do("permits.declare", name="browser", units=1, accept_earlier=True).code == "VALIDATION_FAILED"
    driver.raise_feature_level(2)
    driver.do("permits.resize", permit_id=pool, units=3)
    assert [accepted(driver, units) for units in (1, 2, 3)] == [False, True, True]


def test_replaying_the_changes_recreates_the_history(driver: Driver) -> None:
    terms = {"currency": "USD", "scale": 2, "limit_minor": "5000"}
    old, new = (driver.do("budgets.create", name=name, **terms)["id"] for name in ("old", "new"))
    driver.do("budgets.change", budget_id=old, limit_minor="9000", soft_limit_minor="8000")
    driver.do("budgets.change", budget_id=old, limit_minor="9500")
    changes = settings_history.changes(driver.first.view(driver.space, driver.actor), old)
    assert [change["limitMinor"] for change in changes] == ["5000", "9000"]
    for change in [*changes, {"limitMinor": "9500"}]:
        assert driver.do("budgets.change", budget_id=new, **change).status == 200
    assert settings_history.changes(driver.first.view(driver.space, driver.actor), new) == changes


def test_history_is_deleted_with_its_resource_or_space(driver: Driver) -> None:
    pools = [driver.do("permits.create", name=name, units=1)["id"] for name in ("a", "b")]
    for pool in pools:
        driver.do("permits.resize", permit_id=pool, units=2)
    driver.do("permits.delete", permit_id=pools[0])
    assert [found.resource_id for found in driver.first.store.rows(SETTINGS_HISTORIES).all()] == [pools[1]]
    driver.do("spaces.delete", space_id=driver.space)
    driver.advance(1_000)
    driver.settle_due()
    assert not len(driver.first.store.rows(SETTINGS_HISTORIES))
