"""Names that are stored, sent to peers or public must survive every refactoring.

`released_names.json` lists the names of the baseline build. New names may appear, but none of these may disappear.
"""

import argparse
import ast
import json
import re
from dataclasses import fields
from pathlib import Path

import msgspec
import pytest

import runstate
import runstate.testing
from runstate_api.cli import parser
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.raft.messages import AnyFrame
from runstate_cluster.raft.proposal_queue import NOT_LEADER
from runstate_cluster.runtime.failpoints import POINTS
from runstate_cluster.runtime.metrics import Metrics
from runstate_statemachine.core.cleanup_hooks import RUN_HOOKS, SPACE_HOOKS
from runstate_statemachine.core.declarations import EVENT_TYPES, OPERATIONS, QUERIES
from runstate_statemachine.leasing.wait_queue import KINDS
from runstate_statemachine.schema.errors import ERRORS
from runstate_statemachine.store.tables import DUE_KINDS, TABLES
from tests.api.support.server import served
from tests.source_files import modules, parse

RELEASED = json.loads(Path(__file__).with_name("released_names.json").read_text())


def field_names(struct):
    return [field.encode_name for field in msgspec.structs.fields(struct)]


def commands(name, command):
    """Yield each CLI command with its flags."""
    yield f"command {name}", [flag for action in command._actions for flag in action.option_strings]
    for action in command._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word, inner in action.choices.items():
                yield from commands(f"{name} {word}", inner)


def loggers():
    for path in modules("cluster", "api", "sdk/runstate"):
        for node in ast.walk(parse(path)):
            match node:
                case ast.Call(func=ast.Attribute(attr="getLogger"), args=[ast.Constant(value=name)]):
                    yield name


def declared_names():
    import runstate_cluster.node  # noqa: F401 (declares the failpoints)

    exported = {name: getattr(runstate, name) for name in runstate.__all__}
    return {
        "operations": sorted(OPERATIONS),
        "queries": sorted(QUERIES),
        "due kinds": sorted(DUE_KINDS),
        "run cleanup hooks": sorted(RUN_HOOKS),
        "space cleanup hooks": sorted(SPACE_HOOKS),
        "wait queue kinds": sorted(KINDS),
        "event types": sorted(EVENT_TYPES),
        "error codes": sorted(ERRORS),
        "peer protocol values": [NOT_LEADER],
        "node options": field_names(NodeConfig),
        "failpoints": sorted(POINTS),
        "raft metrics": [field.name for field in fields(Metrics)],
        "loggers": sorted(set(loggers())),
        "sdk exports": sorted(exported),
        **{f"table {name}": field_names(table.record) for name, table in sorted(TABLES.items())},
        **{f"request {name}": field_names(one.request) for name, one in sorted(OPERATIONS.items())},
        **{f"peer message {kind.__struct_config__.tag}": field_names(kind) for kind in AnyFrame.__args__},
        **dict(commands("runstate", parser())),
        **{
            f"sdk class {name}": [member for member in dir(kind) if not member.startswith("_")]
            for name, kind in sorted(exported.items())
            if isinstance(kind, type) and not issubclass(kind, dict | Exception)
        },
    }


def openapi_names(document):
    schemas = document["components"]["schemas"]
    return {
        "openapi routes": [f"{method} {path}" for path, methods in document["paths"].items() for method in methods],
        **{f"openapi schema {name}": list(schema.get("properties", ())) for name, schema in schemas.items()},
    }


def missing(current, *, served):
    released = {group: names for group, names in RELEASED.items() if group.startswith(("openapi", "metrics")) == served}
    assert released
    return sorted(released.keys() - current.keys()) + [
        f"{group}: {name}" for group, names in released.items() for name in names if name not in current.get(group, ())
    ]


def test_no_declared_name_has_disappeared():
    assert missing(declared_names(), served=False) == []


@served
async def test_no_route_schema_json_field_or_metric_has_disappeared(api):
    document = (await api.request("GET", "/openapi.json")).body
    metrics = re.findall(
        r"^# TYPE (runstate_\w+)", (await api.request("GET", "/metrics")).content.decode(), re.MULTILINE
    )
    assert missing(openapi_names(document) | {"metrics": metrics}, served=True) == []


@pytest.mark.parametrize("table", [group.removeprefix("table ") for group in RELEASED if group.startswith("table ")])
def test_record_fields_keep_their_order(table):
    """The order is part of the state hash."""
    released = RELEASED[f"table {table}"]
    assert [name for name in field_names(TABLES[table].record) if name in released] == released
