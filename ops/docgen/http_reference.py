"""Generate the HTTP reference from the OpenAPI document that a node serves at `/openapi.json`."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator, Mapping
from itertools import groupby
from typing import Any

from ops.docgen.markdown import GENERATED_NOTE, sentence, table
from runstate_api.app import HttpServer
from runstate_api.openapi.document import document
from runstate_api.testing.replica import Clocks, MemoryReplica

Json = Mapping[str, Any]

# Section titles in page order, by the prefix of the operation name. All other operations go under OTHER_GROUP.
GROUPS = {
    "runs": "Runs",
    "scopes": "Runs",
    "purges": "Runs",
    "once": "Once",
    "claims": "Claims",
    "mailboxes": "Queues and messages",
    "messages": "Queues and messages",
    "tasks": "Tasks",
    "groups": "Task groups",
    "allowances": "Quotas",
    "permits": "Pools",
    "permit-waiters": "Pools",
    "grants": "Pools",
    "work-limits": "Work limits",
    "budgets": "Budgets",
    "holds": "Holds",
    "limits": "Holds",
    "calls": "Stacked calls",
    "barriers": "Barriers",
    "timers": "Timers",
    "events": "Events",
    "ops": "Diagnostics",
    "batch": "Batches",
    "whoami": "Keys",
    "keys": "Keys",
}
OTHER_GROUP = "Cluster and administration"
# Errors that are not repeated under each endpoint.
COMMON_ERRORS = {"VALIDATION_FAILED", "UNAUTHENTICATED", "FORBIDDEN", "SPACE_SUSPENDED", "INTERNAL", "UNAVAILABLE"} | {
    "IDEMPOTENCY_CONFLICT",
    "SERVICE_RATE_LIMITED",
    "RESOURCE_EXHAUSTED",
    "UNSUPPORTED_MEDIA_TYPE",
}

INTRODUCTION = """\
# HTTP reference

This page lists every endpoint with its fields. It is generated from the declarations that validate requests.
The [HTTP guide](../http.md) covers the conventions that apply to all endpoints.

- Paths under `/v1/spaces/{spaceId}` require an API key of that space. Paths under `/admin/v1` require the operator key.
- Request fields are optional unless marked as required. A response field marked with `?` may be absent.
- Each endpoint lists only its specific errors. These general errors are not repeated:
"""


def openapi_document() -> Json:
    """Return the OpenAPI document of this build."""

    async def served() -> Json:
        return document(HttpServer(MemoryReplica("", Clocks()), None).endpoints)

    return asyncio.run(served())


def reference() -> str:
    """Return the text of http-reference.md."""
    spec = openapi_document()
    calls = [
        (operation, method.upper(), path)
        for path, methods in spec["paths"].items()
        for method, operation in methods.items()
    ]
    order = [*dict.fromkeys(GROUPS.values()), OTHER_GROUP]
    calls.sort(key=lambda call: order.index(_group(call[0])))
    lines = [GENERATED_NOTE, f"{INTRODUCTION}  {_error_links(sorted(COMMON_ERRORS))}.", ""]
    for group, members in groupby(calls, key=lambda call: _group(call[0])):
        lines += [f"## {group}", ""]
        for operation, method, path in members:
            lines += _endpoint(operation, method, path, spec["components"]["schemas"])
    lines += ["## Types", "", "The requests and responses above use these types.", ""]
    in_requests = _reachable(spec, _references([operation.get("requestBody") for operation, _, _ in calls]))
    for name in sorted(_reachable(spec, re.findall(r"\[(\w+)\]\(#", "\n".join(lines)))):
        schema = spec["components"]["schemas"][name]
        lines += [f"### {name}", ""]
        if "enum" in schema:
            lines += [f"{_type(schema)}.", ""]
        else:
            required = schema.get("required", []) if name in in_requests else []
            lines += [*_fields(schema["properties"], required, "Field"), ""]
    return "\n".join(lines)


def _group(operation: Json) -> str:
    return GROUPS.get(operation["operationId"].partition(".")[0], OTHER_GROUP)


def _endpoint(operation: Json, method: str, path: str, schemas: Json) -> Iterator[str]:
    yield from (f"### {operation['operationId']}", "", f"`{method} {path}`", "", _text(operation["description"]), "")
    query = {p["name"]: p["schema"] for p in operation["parameters"] if p["in"] == "query"}
    required = [p["name"] for p in operation["parameters"] if p["in"] == "query" and p["required"]]
    if query:
        yield from (*_fields(query, required, "Query parameter"), "")
    body = _schema(operation.get("requestBody"))
    if body is not None:
        body = schemas[_name(body)] if "$ref" in body else body
        if body.get("properties"):
            yield from (*_fields(body["properties"], body.get("required", []), "Body field"), "")
    facts = []
    successes = [_schema(reply) for status, reply in operation["responses"].items() if status[0] == "2"]
    response = next((schema for schema in successes if schema is not None), None)
    if response is not None and "$ref" in response:
        shape = schemas[_name(response)]
        optional = shape["properties"].keys() - set(shape.get("required", []))
        fields = [f"`{name}{'?' if name in optional else ''}`{_link(s)}" for name, s in shape["properties"].items()]
        facts.append(f"- Response: {', '.join(fields) or 'an empty object'}")
    if permissions := operation.get("x-permissions"):
        needed = " or ".join(f"`{p}`" for p in permissions)
        if others := [f"`{p}`" for p in operation.get("x-lookup-permissions", ()) if p not in permissions]:
            needed += f"; {' or '.join(others)} is enough to get an existing object without changing it"
        facts.append(f"- Permission: {needed}")
    codes = re.findall(r"([A-Z_]{4,}):", " ".join(r["description"] for r in operation["responses"].values()))
    if specific := [code for code in dict.fromkeys(codes) if code not in COMMON_ERRORS]:
        facts.append(f"- Errors: {_error_links(specific)}")
    if facts:
        yield from (*facts, "")


def _error_links(codes: list[str]) -> str:
    return ", ".join(f"[`{code}`](error-codes.md#{code.lower()})" for code in codes)


def _fields(properties: Json, required: list[str], heading: str) -> list[str]:
    """Return a table of fields. It has a description column only if a field has a description."""
    rows = []
    for name, schema in sorted(properties.items(), key=lambda field: field[0] not in required):
        mark = " (required)" if name in required else ""
        rows.append((f"`{name}`{mark}", _type(schema), sentence(_text(schema.get("description", "")))))
    columns = 3 if any(description for *_, description in rows) else 2
    return table((heading, "Type", "Description")[:columns], [row[:columns] for row in rows])


def _type(schema: Json) -> str:
    choices = [choice for choice in schema.get("anyOf", ()) if choice != {"type": "null"}]
    if choices:
        null = " or null" if "x-default" not in schema and len(choices) < len(schema["anyOf"]) else ""
        return " or ".join(map(_type, choices)) + null
    if "$ref" in schema:
        return f"[{_name(schema)}](#{_name(schema).lower()})"
    if "enum" in schema:
        return " or ".join(f"`{value}`" for value in schema["enum"])
    if schema.get("type") == "array":
        most = f", at most {schema['maxItems']:,}" if "maxItems" in schema else ""
        return f"array of {_type(schema['items'])}{most}"
    if schema.get("format") == "date-time":
        return "timestamp"
    low, high = schema.get("minimum"), schema.get("maximum")
    if schema.get("type") == "integer" and high is not None:
        return f"integer, {low:,} to {high:,}" if high < 2**53 - 1 else f"integer, at least {low:,}"
    if schema.get("type") == "string" and "maxLength" in schema:
        return f"string, at most {schema['maxLength']:,} characters"
    return str(schema["type"]) if schema.get("type") in ("string", "integer", "boolean", "object") else "any JSON"


def _link(schema: Json) -> str:
    """Return a link to the named type of a response field or of its elements, if it has one."""
    found = re.search(r"#/components/schemas/(\w+)", json.dumps(schema))
    return f" ([{found[1]}](#{found[1].lower()}))" if found else ""


def _references(value: object) -> list[str]:
    return re.findall(r"#/components/schemas/(\w+)", json.dumps(value))


def _reachable(spec: Json, names: list[str]) -> set[str]:
    """Return the named types, and the types that those refer to."""
    schemas = spec["components"]["schemas"]
    wanted, seen = list(names), set()
    while wanted:
        name = wanted.pop()
        if name not in seen and name in schemas:
            seen.add(name)
            wanted += _references(schemas[name])
    return seen


def _schema(content: Json | None) -> Json | None:
    if content is None or "content" not in content:
        return None
    schema: Json = next(iter(content["content"].values())).get("schema", {})
    return schema


def _name(schema: Json) -> str:
    return str(schema["$ref"]).rpartition("/")[2]


def _text(words: str) -> str:
    """Join a description into one line and escape Markdown syntax."""
    return " ".join(words.split()).replace("<", "&lt;").replace("*", "\\*")
