"""Names that are stored, sent to peers or documented must survive every refactoring.

`released_names/names.json` lists those of the last release, which include those of all earlier ones.
"""

import json
from pathlib import Path

import pytest

from tests.released_names.current import current_names

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def released():
    return json.loads(Path(__file__).with_name("released_names").joinpath("names.json").read_text())


@pytest.fixture(scope="module")
def current():
    return current_names()


def test_no_released_name_has_disappeared(released, current):
    assert released.keys() - current.keys() == set()
    assert [
        f"{group}: {name}" for group, names in released.items() for name in names if name not in current[group]
    ] == []


def test_record_fields_keep_their_order(released, current):
    """The order is part of the state hash."""
    tables = {group: names for group, names in released.items() if group.startswith("table ")}
    assert tables
    assert {table: [name for name in current[table] if name in names] for table, names in tables.items()} == tables
