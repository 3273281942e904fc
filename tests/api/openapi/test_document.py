"""The OpenAPI document is valid, complete and consistent with real responses."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest
import yaml

from runstate_statemachine.core.declarations import OPERATIONS, QUERIES
from runstate_statemachine.schema import errors
from runstate_statemachine.schema.types import WAIT_MS_MAX
from tests.api.support.server import Api, Reply, served, serving


@pytest.fixture(scope="module")
def pages() -> list[Reply]:
    """The JSON and the YAML response of one server, because generating them is slow."""

    async def fetch() -> list[Reply]:
        async with serving() as api:
            return [await api.request("GET", f"/openapi.{form}") for form in ("json", "yaml")]

    return asyncio.run(fetch())


@pytest.fixture
def document(pages: list[Reply]) -> Any:
    return pages[0].body


def operations(document: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return {
        operation["operationId"]: {**operation, "path": path, "method": method}
        for path, methods in document["paths"].items()
        for method, operation in methods.items()
    }


@pytest.mark.slow
def test_the_document_is_valid(document: dict[str, Any]) -> None:
    from openapi_spec_validator import OpenAPIV31SpecValidator  # in the `test-slow` extra

    # The validator is slow, and most error responses are identical across operations, so it sees each only once.
    seen = []
    for operation in operations(document).values():
        for status, response in list(operation["responses"].items()):
            if int(status) >= 400 and (status, response) in seen:
                del operation["responses"][status]
            else:
                seen.append((status, response))
    OpenAPIV31SpecValidator(document).validate()


@pytest.mark.slow
def test_json_and_yaml_are_one_document(pages: list[Reply]) -> None:
    as_json, as_yaml = pages
    assert (as_json.status, as_json.headers["Content-Type"]) == (200, "application/json")
    assert (as_yaml.status, as_yaml.headers["Content-Type"]) == (200, "application/yaml")
    assert yaml.load(as_yaml.content, yaml.CSafeLoader) == as_json.body


@served
async def test_everything_that_is_served_is_described(api: Api, document: dict[str, Any]) -> None:
    found = operations(document)
    assert set(found) == {endpoint.name for endpoint in api.server.endpoints}
    for declared in (*OPERATIONS.values(), *QUERIES.values()):
        if declared.path:
            described = found[declared.name]
            assert described["path"].endswith(declared.path)
            assert described["method"] == declared.method.lower()
            codes = described_codes(described)
            assert codes >= {code.code for code in declared.errors} | {"VALIDATION_FAILED", "UNAUTHENTICATED"}
            assert codes <= set(errors.ERRORS)
    for name, described in found.items():
        assert described["summary"], name
        assert described["description"], name
        for event in described.get("x-events", ()):
            assert document["x-event-types"][event], (name, event)
        assert "200" in described["responses"] or "201" in described["responses"], name


def described_codes(operation: dict[str, Any]) -> set[str]:
    return {
        code
        for status, response in operation["responses"].items()
        if int(status) >= 400
        for part in response["content"]["application/json"]["schema"]["allOf"][1:]
        for code in part["properties"]["error"]["properties"]["code"]["enum"]
    }


def test_only_parking_operations_declare_204(document: dict[str, Any]) -> None:
    found = operations(document)
    parked = {name for name, declared in OPERATIONS.items() if declared.park is not None}
    assert parked == {name for name, described in found.items() if "204" in described["responses"]}
    for name in parked:
        answers = found[name]["responses"]
        assert "content" not in answers["204"], name
        assert "201" not in answers, name


def test_errors_with_the_same_status_are_all_described(document: dict[str, Any]) -> None:
    acquire = operations(document)["claims.acquire"]
    conflict = acquire["responses"]["409"]
    for code in ("CLAIM_HELD", "SCOPE_CANCELLED", "DEADLINE_EXCEEDED", "IDEMPOTENCY_CONFLICT"):
        assert f"{code}: {errors.ERRORS[code].meaning}" in conflict["description"]


def test_request_schemas_state_the_validated_limits(document: dict[str, Any]) -> None:
    acquire = operations(document)["claims.acquire"]
    name = acquire["requestBody"]["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2]
    schema = document["components"]["schemas"][name]
    assert schema["required"] == ["key", "scopeId", "holder", "holderSession"]
    assert schema["additionalProperties"] is False
    assert schema["properties"]["key"] == {
        "type": "string",
        "minLength": 1,
        "maxLength": 512,
        "pattern": "^(?!\\.\\.?$)[^\\u0000]+$",
    }
    renew = operations(document)["claims.renew"]
    assert [parameter["name"] for parameter in renew["parameters"]][:2] == ["spaceId", "key"]
    assert "key" not in json.dumps(renew["requestBody"]).replace("ClaimsRenewRequest", "")
    once = operations(document)["once.get"]
    required = {parameter["name"]: parameter["required"] for parameter in once["parameters"]}
    optional = dict.fromkeys(("waitMs", "includeExpired", "X-Max-Queue-Ms", "X-Max-Wait-Ms", "X-Require-Leader"), False)
    assert required == {"spaceId": True, "scopeId": True, "key": True, **optional}
    # This is the only limit that clamps silently, so the document must state it.
    waits = [schema["properties"]["waitMs"], *(p["schema"] for p in once["parameters"] if p["name"] == "waitMs")]
    capped = f"How long to wait, in milliseconds. Capped at {WAIT_MS_MAX:,}."
    assert [wait["description"] for wait in waits] == [f"{capped} Defaults to 0.", capped]
    watched = {
        parameter["name"]: parameter["schema"] for parameter in operations(document)["events.watch"]["parameters"]
    }
    seconds = WAIT_MS_MAX // 1000
    description = watched["waitSeconds"]["description"]
    assert description == f"how long to wait for an event; values above {seconds} are treated as {seconds}"


def test_server_generated_fields_are_in_no_schema(document: dict[str, Any]) -> None:
    for name, schema in document["components"]["schemas"].items():
        assert "hash" not in schema.get("properties", {}), name
        if name.endswith("AdmitNodeRequest"):
            pytest.fail("a request of nothing but the node's own fields has no body")


def test_endpoints_declare_their_security_scheme(document: dict[str, Any]) -> None:
    found = operations(document)
    assert found["healthz"]["security"] == []
    assert found["claims.acquire"]["security"] == [{"key": []}]
    assert found["whoami"]["security"] == [{"key": []}]
    assert found["spaces.create"]["security"] == [{"operatorKey": []}]


@served
async def test_responses_match_their_schemas(api: Api, document: dict[str, Any]) -> None:
    """Check a sample of real responses against the document. Every returned field must be described."""
    run = await api.run()
    claim = await api.call("POST", "/claims", {"key": "k", "scopeId": run, "holder": "h", "holderSession": "s"})
    samples = {
        "claims.acquire": claim,
        "scopes.get": await api.call("GET", f"/scopes/{run}"),
        "whoami": await api.request("GET", "/v1/whoami", key=api.key),
        "readyz": await api.request("GET", "/readyz"),
        "cluster.show": await api.operate("GET", "/cluster"),
    }
    for name, reply in samples.items():
        response = operations(document)[name]["responses"][str(reply.status)]
        reference = response["content"]["application/json"]["schema"]["$ref"]
        schema = document["components"]["schemas"][reference.rpartition("/")[2]]
        assert set(reply.body) <= set(schema["properties"]), name
        assert set(schema["required"]) <= set(reply.body), name
