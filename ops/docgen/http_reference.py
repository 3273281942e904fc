"""The HTTP reference: every call of a node, from the document that it serves as `/openapi.json`."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator, Mapping
from itertools import groupby
from typing import Any

from runstate_api.app import HttpServer
from runstate_api.openapi.document import document
from runstate_api.testing.replica import Clocks, MemoryReplica

Json = Mapping[str, Any]

# Groups of calls in the order in which people need them, by the first word of an operation's name. Others follow.
GROUPS = {
    "runs": "Runs",
    "scopes": "Runs",
    "once": "Once",
    "claims": "Claims",
    "mailboxes": "Mailboxes and messages",
    "messages": "Mailboxes and messages",
    "tasks": "Tasks",
    "groups": "Task groups",
    "allowances": "Quotas",
    "permits": "Pools",
    "permit-waiters": "Pools",
    "grants": "Pools",
    "work-limits": "Work limits",
    "budgets": "Budgets",
    "barriers": "Barriers",
    "timers": "Timers",
    "events": "Events",
    "ops": "What is going on",
    "batch": "Many calls in one",
    "whoami": "Keys",
    "keys": "Keys",
}
REST = "The cluster and its nodes"
ANY_CALL = {"VALIDATION_FAILED", "UNAUTHENTICATED", "FORBIDDEN", "SPACE_SUSPENDED", "INTERNAL", "UNAVAILABLE"} | {
    "IDEMPOTENCY_CONFLICT",
    "SERVICE_RATE_LIMITED",
    "RESOURCE_EXHAUSTED",
}


def described() -> Json:
    """The OpenAPI document of this build."""

    async def served() -> Json:
        return document(HttpServer(MemoryReplica("", Clocks()), None).endpoints)

    return asyncio.run(served())


def reference() -> str:
    """As Markdown, a section a group."""
    whole = described()
    calls = [
        (operation, method.upper(), path)
        for path, methods in whole["paths"].items()
        for method, operation in methods.items()
    ]
    order = [*dict.fromkeys(GROUPS.values()), REST]
    calls.sort(key=lambda call: order.index(_group(call[0])))
    lines: list[str] = []
    for group, members in groupby(calls, key=lambda call: _group(call[0])):
        lines += [f"## {group}", ""]
        for operation, method, path in members:
            lines += _call(operation, method, path, whole["components"]["schemas"])
    lines += ["## Types", "", "What the answers above name.", ""]
    for name, schema in _named(whole, "\n".join(lines)):
        lines += [f"### {name}", ""]
        if "enum" in schema:
            lines += [f"{_type(schema)}.", ""]
        else:
            lines += [*_fields(schema["properties"], schema.get("required", []), "field"), ""]
    return "\n".join(lines)


def _group(operation: Json) -> str:
    return GROUPS.get(operation["operationId"].partition(".")[0], REST)


def _call(operation: Json, method: str, path: str, schemas: Json) -> Iterator[str]:
    yield from (f"### {operation['operationId']}", "", f"`{method} {path}`", "", _text(operation["description"]), "")
    given = {p["name"]: p["schema"] for p in operation["parameters"] if p["in"] == "query"}
    needed = [p["name"] for p in operation["parameters"] if p["in"] == "query" and p["required"]]
    if given:
        yield from (*_fields(given, needed, "in the query"), "")
    body = _schema(operation.get("requestBody"))
    if body is not None:
        body = schemas[_name(body)] if "$ref" in body else body
        yield from (*_fields(body.get("properties", {}), body.get("required", []), "in the body"), "")
    answers = [_schema(reply) for status, reply in operation["responses"].items() if status[0] == "2"]
    answer = next((schema for schema in answers if schema is not None), None)
    if answer is not None and "$ref" in answer:
        shape = schemas[_name(answer)]
        optional = shape["properties"].keys() - set(shape.get("required", []))
        fields = [f"`{name}{'?' if name in optional else ''}`{_link(s)}" for name, s in shape["properties"].items()]
        yield from (f"Answers {', '.join(fields)}.", "")
    permissions = operation.get("x-permissions")
    said = [f"Needs {' or '.join(f'`{p}`' for p in permissions)}."] if permissions else []
    codes = re.findall(r"([A-Z_]{4,}):", " ".join(r["description"] for r in operation["responses"].values()))
    own = [f"[`{code}`](error-codes.md#{code.lower()})" for code in dict.fromkeys(codes) if code not in ANY_CALL]
    said += [f"Refuses with {', '.join(own)}."] if own else []
    if said:
        yield from (" ".join(said), "")


def _fields(properties: Json, required: list[str], where: str) -> Iterator[str]:
    yield from (f"| {where} | |", "| --- | --- |")
    for name, schema in properties.items():
        words = [_type(schema), "required" if name in required and where != "field" else ""]
        said = _text(schema.get("description", ""))
        yield f"| `{name}` | {', '.join(filter(None, words))}{f'; {said}' if said else ''} |"


def _type(schema: Json) -> str:
    choices = [choice for choice in schema.get("anyOf", ()) if choice != {"type": "null"}]
    if choices:
        null = " or null" if "default" not in schema and len(choices) < len(schema["anyOf"]) else ""
        return " or ".join(map(_type, choices)) + null
    if "$ref" in schema:
        return f"[{_name(schema)}](#{_name(schema).lower()})"
    if "enum" in schema:
        return " or ".join(f"`{value}`" for value in schema["enum"])
    if schema.get("type") == "array":
        most = f", at most {schema['maxItems']:,}" if "maxItems" in schema else ""
        return f"list of {_type(schema['items'])}{most}"
    if schema.get("format") == "date-time":
        return "time"
    low, high = schema.get("minimum"), schema.get("maximum")
    if schema.get("type") == "integer" and high is not None:
        return f"{low:,} to {high:,}" if high < 2**53 - 1 else f"integer, at least {low:,}"
    if schema.get("type") == "string" and "maxLength" in schema:
        return f"text, at most {schema['maxLength']:,} characters"
    names = {"string": "text", "integer": "integer", "boolean": "true or false", "object": "object"}
    return names.get(schema.get("type", ""), "any JSON")


def _link(schema: Json) -> str:
    """The named type that a field of an answer has, or its elements have."""
    found = re.search(r"#/components/schemas/(\w+)", json.dumps(schema))
    return f" ([{found[1]}](#{found[1].lower()}))" if found else ""


def _named(whole: Json, text: str) -> Iterator[tuple[str, Json]]:
    """The types that the text links to, and those that they name in turn."""
    schemas = whole["components"]["schemas"]
    wanted, seen = re.findall(r"\[(\w+)\]\(#", text), set()
    while wanted:
        name = wanted.pop()
        if name not in seen and name in schemas:
            seen.add(name)
            wanted += re.findall(r"#/components/schemas/(\w+)", json.dumps(schemas[name]))
    return ((name, schemas[name]) for name in sorted(seen))


def _schema(content: Json | None) -> Json | None:
    if content is None or "content" not in content:
        return None
    schema: Json = next(iter(content["content"].values())).get("schema", {})
    return schema


def _name(schema: Json) -> str:
    return str(schema["$ref"]).rpartition("/")[2]


def _text(words: str) -> str:
    """A docstring as a line of a table, with nothing that Markdown would read as its own."""
    return " ".join(words.split()).replace("|", "\\|").replace("<", "&lt;").replace("*", "\\*")
