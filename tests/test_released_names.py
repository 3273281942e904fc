"""Names that are stored, sent to peers or public must survive every refactoring.

`released_names/` lists the names of each baseline. New names may appear, but none of these may disappear.
"""

import asyncio
import json
from pathlib import Path

import pytest

from chaos.harness.node_sdk import node_problem
from tests.earlier_build import RELEASED_LEVELS, baseline_id
from tests.released_names.sdk import mcp_names, python_names
from tests.released_names.server import declared_names, served_names
from tests.released_names.typescript import typescript_names

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=RELEASED_LEVELS, ids=baseline_id)
def released(request):
    return names_of(request.param)


@pytest.fixture(scope="module")
def current():
    return declared_names() | asyncio.run(served_names()) | python_names() | mcp_names()


def names_of(level):
    return json.loads(Path(__file__).with_name("released_names").joinpath(f"{baseline_id(level)}.json").read_text())


def select(groups, *prefixes):
    return {group: names for group, names in groups.items() if group.startswith(prefixes)}


def missing(released, current):
    assert released
    return sorted(released.keys() - current.keys()) + [
        f"{group}: {name}" for group, names in released.items() for name in names if name not in current.get(group, ())
    ]


def accepts_every_call(released, current):
    """Return whether a function with the current parameters accepts all calls of one with the released parameters."""
    old_places, new_places = (
        [one for one in parameters if not one.startswith(("keyword ", "**"))] for parameters in (released, current)
    )
    successors = dict(zip(old_places, new_places, strict=False))
    by_keyword = {name_of(one): one for one in current if not one.startswith(("/", "*"))}
    for old in released:
        if old.startswith("keyword "):
            successors[old] = by_keyword.get(name_of(old))
        elif old.startswith("**"):
            successors[old] = next((one for one in current if one.startswith("**")), None)
        new = successors.get(old)
        if new is None or (old.endswith("=") and not new.endswith("=")) or old.startswith("*") != new.startswith("*"):
            return False
        if not old.startswith(("/", "*")) and by_keyword.get(name_of(old)) != new:
            return False
    return all(one in successors.values() or one.endswith("=") or one.startswith("*") for one in current)


def name_of(parameter):
    return parameter.removeprefix("keyword ").removesuffix("=")


def test_no_name_of_the_server_or_the_python_sdk_has_disappeared(released, current):
    elsewhere = select(released, "signature ", "typescript ")
    assert missing({group: names for group, names in released.items() if group not in elsewhere}, current) == []


def test_python_functions_and_mcp_tools_accept_the_released_arguments(released, current):
    signatures = select(released, "signature ")
    assert signatures
    changed = {
        group: (parameters, current.get(group))
        for group, parameters in signatures.items()
        if group not in current or not accepts_every_call(parameters, current[group])
    }
    assert changed == {}


@pytest.mark.parametrize(
    ("parameters", "accepted"),
    [
        (["/first", "name", "max=", "per=", "keyword key=", "keyword more="], True),
        (["function", "name=", "max=", "key=", "**options"], True),
        (["/fn", "title", "max=", "keyword key="], False),
        (["/fn", "/name", "max=", "keyword key="], False),
        (["/fn", "name", "per=", "max=", "keyword key="], False),
        (["/fn", "name", "keyword max=", "keyword key="], False),
        (["/fn", "name", "max", "keyword key="], False),
        (["/fn", "name", "max="], False),
        (["/fn", "name", "max=", "keyword key=", "keyword required"], False),
    ],
)
def test_a_signature_may_only_accept_more(parameters, accepted):
    assert accepts_every_call(["/fn", "name", "max=", "keyword key="], parameters) == accepted


def test_record_fields_keep_their_order(released, current):
    """The order is part of the state hash."""
    tables = select(released, "table ")
    assert tables
    assert {table: [name for name in current[table] if name in names] for table, names in tables.items()} == tables


def test_no_export_or_member_of_the_typescript_sdk_has_disappeared():
    if problem := node_problem():
        pytest.skip(problem)
    current = typescript_names()
    for level in RELEASED_LEVELS[1:]:  # the first baseline has no TypeScript SDK
        assert missing(select(names_of(level), "typescript "), current) == []
