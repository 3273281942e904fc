"""Generate the OpenAPI 3.1 document from the same declarations that routing and validation use.

An endpoint's path, fields, constraints, response, errors and permissions all come from its declaration.
"""

import asyncio
import json
from collections.abc import Iterable
from typing import Any

lazy import yaml

from runstate_api.dispatch.operations import OperationEndpoint
from runstate_api.dispatch.queries import QueryEndpoint
from runstate_api.http.endpoint import Endpoint
from runstate_api.http.node_endpoint import NodeEndpoint
from runstate_api.http.request import Call
from runstate_api.http.response import JSON, Page
from runstate_api.http.router import fields_of
from runstate_api.openapi import responses
from runstate_api.openapi.schemas import DescribedSchema, Schemas
from runstate_api.validation.decoders import OperationDecoder
from runstate_statemachine.core.declarations import EVENT_TYPES, WORK_OR_READ, Access, Operation, Query
from runstate_statemachine.schema import errors

YAML = "application/yaml"

_KEYED = (errors.IDEMPOTENCY_CONFLICT, errors.SERVICE_RATE_LIMITED)
_NEW_WORK = (errors.RESOURCE_EXHAUSTED,)
_PLANNED = (errors.OPERATIONS_EXHAUSTED,)

_SECURITY = {Access.SPACE: "key", Access.KEY: "key", Access.OPERATOR: "operatorKey"}


def document(endpoints: Iterable[Endpoint], server_url: str = "/") -> dict[str, Any]:
    """Return the whole document as JSON values."""
    schemas = Schemas()
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in sorted(endpoints, key=lambda e: (e.template, e.method)):
        paths.setdefault(endpoint.template, {})[endpoint.method.lower()] = _operation(endpoint, schemas)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "runstate",
            "version": "1",
            "description": "Coordination for agent swarms. Reads and writes are linearizable on every node.",
            "license": {"name": "MIT", "identifier": "MIT"},
        },
        "servers": [{"url": server_url}],
        "paths": paths,
        "x-event-types": dict(sorted(EVENT_TYPES.items())),
        "components": {
            "schemas": schemas.components() | {"Error": responses.error_schema()},
            "headers": {
                name: {"description": text, "schema": {"type": "string"}}
                for name, text in sorted(responses.HEADERS.items())
            },
            "securitySchemes": {
                "key": {"type": "http", "scheme": "bearer", "description": "An API key of the space."},
                "operatorKey": {"type": "http", "scheme": "bearer", "description": "The cluster's operator key."},
            },
        },
    }


def _operation(endpoint: Endpoint, schemas: Schemas) -> dict[str, Any]:
    described: dict[str, Any] = {
        "operationId": endpoint.name,
        "tags": [endpoint.name.partition(".")[0]],
        "security": [] if endpoint.access is None else [{_SECURITY[endpoint.access]: []}],
    }
    parameters = [_parameter("path", name, {"type": "string"}) for name in fields_of(endpoint.template)]
    match endpoint:
        case OperationEndpoint(declared=declared):
            described |= _summary_and_description(declared.doc)
            described["x-permissions"] = sorted(declared.permissions) if endpoint.access is Access.SPACE else []
            if declared.lookup is not None:
                described["x-lookup-permissions"] = sorted(WORK_OR_READ | declared.permissions)
            described["x-events"] = list(declared.events)
            _bounds(parameters, schemas.fields(declared.request, "path"))
            parameters.append(_parameter("header", "Idempotency-Key", _KEY_SCHEMA))
            parameters.append(_parameter("header", "Idempotency-Attempt", _ATTEMPT_SCHEMA))
            described |= _body(endpoint.decoder, declared, schemas)
            successes = responses.operation_successes(declared, schemas.reference(declared.response))
            codes = (
                *declared.errors,
                *(() if declared.idempotent else _KEYED),
                *(() if declared.urgent else _NEW_WORK),
                *(_PLANNED if declared.access is Access.SPACE and not declared.urgent else ()),
            )
        case QueryEndpoint(declared=query):
            described |= _summary_and_description(query.doc)
            described["x-permissions"] = sorted(query.permissions) if endpoint.access is Access.SPACE else []
            found = schemas.fields(query.request, "query")
            _bounds(parameters, found)
            if endpoint.decoder.body is not None:
                described |= _body(endpoint.decoder.body, query, schemas)
            else:
                parameters += _query(found, fields_of(endpoint.template))
            successes, codes = responses.query_successes(schemas.reference(query.response)), query.errors
        case NodeEndpoint():
            described |= _summary_and_description(endpoint.doc)
            if endpoint.query is not None:
                parameters += _query(schemas.fields(endpoint.query, "query"), ())
            if endpoint.request is not None:
                schema = schemas.reference(endpoint.request)
                described["requestBody"] = {"required": True, "content": {JSON: {"schema": schema}}}
            response = None if endpoint.response is None else schemas.reference(endpoint.response)
            successes, codes = responses.node_successes(endpoint, response), endpoint.errors
        case _:
            raise AssertionError(endpoint)
    if endpoint.access is Access.SPACE:
        parameters.append(_parameter("header", "X-Max-Queue-Ms", _MS_SCHEMA))
    if _is_long_poll(endpoint):
        parameters.append(_parameter("header", "X-Max-Wait-Ms", _MS_SCHEMA))
        parameters.append(_parameter("header", "X-Require-Leader", {"type": "boolean"}))
    described["parameters"] = parameters
    described["responses"] = successes | responses.failures(endpoint, codes)
    return described


_KEY_SCHEMA = {"type": "string", "minLength": 1, "maxLength": 255}
_MS_SCHEMA = {"type": "integer", "minimum": 0, "maximum": 999_999_999}
_ATTEMPT_SCHEMA = {"type": "integer", "minimum": 1, "maximum": 999_999_999}


def _is_long_poll(endpoint: Endpoint) -> bool:
    if isinstance(endpoint, OperationEndpoint):
        return endpoint.declared.wait is not None or endpoint.declared.park is not None
    return isinstance(endpoint, QueryEndpoint) and endpoint.declared.settled is not None


def _body(decoder: OperationDecoder, declared: Operation | Query, schemas: Schemas) -> dict[str, Any]:
    if not decoder.body_names:
        return {}
    body = schemas.request(declared.request, decoder.body_names, declared.name)
    return {"requestBody": {"required": body.required, "content": {JSON: {"schema": body.schema}}}}


def _summary_and_description(doc: str) -> dict[str, str]:
    text = " ".join(line.strip() for line in doc.strip().splitlines())
    summary, stop, _ = text.partition(". ")
    return {"summary": (summary + stop).strip().rstrip("."), "description": text}


def _parameter(place: str, name: str, schema: dict[str, Any], required: bool = False) -> dict[str, Any]:
    return {"name": name, "in": place, "required": required or place == "path", "schema": schema}


def _query(fields: dict[str, DescribedSchema], in_path: Iterable[str]) -> list[dict[str, Any]]:
    left = {name: field for name, field in fields.items() if name not in in_path}
    return [_parameter("query", name, field.schema, required=field.required) for name, field in left.items()]


def _bounds(parameters: list[dict[str, Any]], fields: dict[str, Any]) -> None:
    """Give each path parameter the schema of its request field."""
    for parameter in parameters:
        if parameter["name"] in fields:
            parameter["schema"] = fields[parameter["name"]].schema


class OpenApiPages:
    """Serves the document as JSON and YAML. Each is generated on first use, in a thread, because that is slow.

    The document is large and needs no API key, so only one response is sent per loop iteration. A flood of requests
    then does not delay other work.
    """

    def __init__(self) -> None:
        self._endpoints: Iterable[Endpoint] = ()
        self._pages: dict[str, Page] = {}
        self._lock = asyncio.Lock()

    def bind(self, endpoints: Iterable[Endpoint]) -> None:
        """Set the endpoints to describe, including these two."""
        self._endpoints = endpoints

    def endpoints(self) -> list[NodeEndpoint]:
        about = "Get this document"
        return [
            NodeEndpoint("openapi.json", "GET", "/openapi.json", None, f"{about} as JSON.", self.as_json),
            NodeEndpoint(
                "openapi.yaml", "GET", "/openapi.yaml", None, f"{about} as YAML.", self.as_yaml, content_type=YAML
            ),
        ]

    async def as_json(self, _: Call) -> Page:
        return await self._get_page(JSON)

    async def as_yaml(self, _: Call) -> Page:
        return await self._get_page(YAML)

    async def _get_page(self, content_type: str) -> Page:
        async with self._lock:
            if content_type not in self._pages:
                self._pages[content_type] = await asyncio.to_thread(self._render, content_type)
            await asyncio.sleep(0)
            return self._pages[content_type]

    def _render(self, content_type: str) -> Page:
        text = json.dumps(document(self._endpoints), ensure_ascii=False, separators=(",", ":"))
        if content_type == YAML:  # from a copy that shares no objects, which PyYAML would write as aliases
            text = yaml.safe_dump(json.loads(text), sort_keys=False, allow_unicode=True)
        return Page(200, content_type, text.encode())
