"""Generate the JSON Schemas of requests and responses from their types."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from runstate_api.validation.request_types import partial_struct

_REF = "#/components/schemas/{name}"


@dataclass(frozen=True)
class DescribedSchema:
    schema: dict[str, Any]
    required: bool


class Schemas:
    """Collects the schemas that a document refers to. `components` returns each one once."""

    def __init__(self) -> None:
        self._components: dict[str, Any] = {}

    def components(self) -> dict[str, Any]:
        return dict(sorted(self._components.items()))

    def request(self, request: type[Any], names: Sequence[str], operation: str) -> DescribedSchema:
        """Describe an operation's body, which has the named fields. It is required if any of them is."""
        title = "".join(word.capitalize() for word in re.split(r"[.\-_]", operation)) + "Request"
        body = partial_struct(request, names, title, lenient=False)
        needed = any(field.required for field in msgspec.structs.fields(body))
        return DescribedSchema(self.reference(body), needed)

    def reference(self, struct: type[Any]) -> dict[str, Any]:
        """Register a struct's schema and return a reference to it."""
        (reference,), components = msgspec.json.schema_components([struct], ref_template=_REF)
        for name, schema in components.items():
            self._add(name, schema)
        return reference

    def fields(self, request: type[Any], place: str) -> dict[str, DescribedSchema]:
        """Return the schema of each request field, for use as a path or query parameter."""
        found = {}
        for field in msgspec.structs.fields(request):
            (schema,), components = msgspec.json.schema_components([field.type], ref_template=_REF)
            for name, inner in components.items():
                self._add(name, inner)
            found[field.encode_name] = DescribedSchema(_portable(_without_null(schema)), field.required)
        return found

    def _add(self, name: str, schema: dict[str, Any]) -> None:
        portable = _with_described_defaults(_with_json_names(_portable(schema)))
        known = self._components.setdefault(name, portable)
        assert known == portable, f"two different types are named {name}"


def _with_json_names(schema: dict[str, Any]) -> dict[str, Any]:
    """Replace attribute names in a schema's description, which is a docstring, with the names of its JSON fields."""
    if "description" not in schema:
        return schema
    names = {re.sub("[A-Z]", r"_\g<0>", name).lower(): name for name in schema.get("properties", ())}
    return {**schema, "description": re.sub(r"\w+", lambda word: names.get(word[0], word[0]), schema["description"])}


def _with_described_defaults(schema: dict[str, Any]) -> dict[str, Any]:
    """Move each field's default to `x-default` and to its description.

    Code generators such as openapi-typescript make a field with a `default` required, even in a request.
    """
    fields = {}
    for name, field in schema.get("properties", {}).items():
        fields[name] = {"x-default" if key == "default" else key: value for key, value in field.items()}
        if field.get("default") is not None:
            sentences = [field["description"].rstrip(".")] if "description" in field else []
            fields[name]["description"] = ". ".join([*sentences, f"Defaults to {json.dumps(field['default'])}."])
    return {**schema, "properties": fields} if fields else schema


def _without_null(schema: dict[str, Any]) -> dict[str, Any]:
    """Remove null from a schema, because path and query parameters cannot be null."""
    choices = schema.get("anyOf")
    if choices is None:
        return schema
    kept = [choice for choice in choices if choice != {"type": "null"}]
    return kept[0] if len(kept) == 1 else {**schema, "anyOf": kept}


def _portable(schema: Any) -> Any:
    """Convert the patterns in a schema from Python's regular expression syntax to JSON Schema's."""
    if isinstance(schema, dict):
        return {
            key: value.replace(r"\A", "^").replace(r"\Z", "$").replace(r"\x00", r"\u0000")
            if key == "pattern" and isinstance(value, str)
            else _portable(value)
            for key, value in schema.items()
        }
    if isinstance(schema, list):
        return [_portable(item) for item in schema]
    return schema
