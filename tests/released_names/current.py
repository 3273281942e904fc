"""List the names that the server stores, sends to its peers or documents."""

import argparse
import asyncio
import re
from dataclasses import fields

import msgspec

from runstate.mcp import agents, command, server, settings
from runstate_api.cli import parser
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.raft.messages import AnyFrame
from runstate_cluster.raft.proposal_queue import NOT_LEADER
from runstate_cluster.runtime.metrics import Metrics
from runstate_statemachine.core.cleanup_hooks import RUN_HOOKS, SPACE_HOOKS
from runstate_statemachine.core.declarations import EVENT_TYPES, OPERATIONS, QUERIES
from runstate_statemachine.leasing.wait_queue import KINDS
from runstate_statemachine.schema.errors import ERRORS
from runstate_statemachine.store.tables import DUE_KINDS, TABLES
from tests.api.support.server import serving


def current_names():
    """Return this build's names, in groups."""
    return _declared_names() | asyncio.run(_served_names()) | asyncio.run(_mcp_names())


def _declared_names():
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
        "node options": _field_names(NodeConfig),
        "raft metrics": [field.name for field in fields(Metrics)],
        **{f"table {name}": _field_names(table.record) for name, table in sorted(TABLES.items())},
        **{f"request {name}": _field_names(one.request) for name, one in sorted(OPERATIONS.items())},
        **{f"peer message {kind.__struct_config__.tag}": _field_names(kind) for kind in AnyFrame.__args__},
        **dict(_commands("runstate", parser())),
    }


async def _served_names():
    """Return the routes, schemas and metrics of an in-memory server."""
    async with serving() as api:
        document = (await api.request("GET", "/openapi.json")).body
        metrics = (await api.request("GET", "/metrics")).content.decode()
    schemas = document["components"]["schemas"]
    return {
        "openapi routes": [f"{method} {path}" for path, methods in document["paths"].items() for method in methods],
        **{f"openapi schema {name}": list(schema.get("properties", ())) for name, schema in schemas.items()},
        "metrics": re.findall(r"^# TYPE (runstate_\w+)", metrics, re.MULTILINE),
    }


async def _mcp_names():
    """Return the flags of the MCP server, and the arguments of each tool."""
    tools = await server.build(agents.Agents(settings.Settings()), settings.Settings()).list_tools()
    return {
        "mcp flags": [flag for action in command.parser()._actions for flag in action.option_strings],
        **{f"mcp tool {tool.name}": list(tool.input_schema["properties"]) for tool in tools},
    }


def _field_names(struct):
    return [field.encode_name for field in msgspec.structs.fields(struct)]


def _commands(name, parser):
    """Yield each CLI command with its flags."""
    yield f"command {name}", [flag for action in parser._actions for flag in action.option_strings]
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word, inner in action.choices.items():
                yield from _commands(f"{name} {word}", inner)
