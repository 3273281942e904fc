"""List the public names of the Python SDK and of its MCP server."""

import asyncio
import dataclasses
import importlib
import inspect
from inspect import Parameter

import runstate

PREFIXES = {Parameter.VAR_POSITIONAL: "*", Parameter.VAR_KEYWORD: "**", Parameter.KEYWORD_ONLY: "keyword "}
SPECIAL_METHODS = ("__call__", "__enter__", "__aenter__", "__iter__", "__aiter__", "__await__")
# Programs construct these and the errors. The constructors of handles take internal objects.
CONSTRUCTED = ("AsyncRunstate", "Backoff", "Config", "Meter", "Runstate")


def python_names(modules=("runstate", "runstate.llm", "runstate.testing")):
    """Return the modules' exports, the members of their classes, and the parameters of all that can be called."""
    groups = {"sdk client options": [field.name for field in dataclasses.fields(runstate.config.Options)]}
    for module in map(importlib.import_module, modules):
        prefix = f"{module.__name__}.".removeprefix("runstate.")
        groups[f"sdk {prefix}exports"] = sorted(module.__all__)
        for name in sorted(module.__all__):
            value = getattr(module, name)
            groups |= _signature(prefix + name, value)
            if isinstance(value, type):
                members = groups[f"sdk class {prefix}{name}"] = _members(value)
                for member in members:
                    groups |= _signature(f"{prefix}{name}.{member}", getattr(value, member, None))
    return groups


def mcp_names():
    """Return the tools, the arguments of each, and the flags of the server."""
    from runstate.mcp import agents, command, server, settings

    async def list_tools():
        return await server.build(agents.Agents(settings.Settings()), settings.Settings()).list_tools()

    schemas = {tool.name: tool.input_schema for tool in asyncio.run(list_tools())}
    return {
        "mcp flags": [flag for action in command.parser()._actions for flag in action.option_strings],
        **{
            f"signature of mcp tool {name}": [
                f"keyword {argument}{'' if argument in schema.get('required', ()) else '='}"
                for argument in schema["properties"]
            ]
            for name, schema in schemas.items()
        },
    }


def _members(kind):
    """Return the methods, properties and annotated fields that a class has from the SDK."""
    own = [base for base in kind.__mro__ if base.__module__.startswith("runstate")]
    names = {name for base in own for name in (*vars(base), *inspect.get_annotations(base))}
    if kind.__name__.endswith("Runstate"):
        names |= vars(kind(api_key="unused", space_id="unused")).keys()
    return sorted(name for name in names if not name.startswith("_") or name in SPECIAL_METHODS)


def _signature(name, value):
    """Return the parameters of a callable. `=` marks an optional one, and `/` a positional-only one."""
    is_constructed = isinstance(value, type) and (value.__name__ in CONSTRUCTED or issubclass(value, Exception))
    function = value.__init__ if is_constructed else value
    if not (inspect.isfunction(function) or inspect.ismethod(function)):
        return {}
    return {
        f"signature of {name}": [
            ("/" if one.kind is Parameter.POSITIONAL_ONLY else PREFIXES.get(one.kind, ""))
            + one.name
            + ("" if one.default is Parameter.empty else "=")
            for one in inspect.signature(function).parameters.values()
            if one.name != "self"
        ]
    }
