"""The OpenAPI document is valid, complete and consistent with real responses."""

from __future__ import annotations

import json
from typing import Any

import pytest
import yaml

from runstate_statemachine.core.declarations import OPERATIONS, QUERIES
from runstate_statemachine.schema import errors
from runstate_statemachine.schema.types import WAIT_MS_MAX
from tests.api.support.server import Api, served


async def document(api: Api) -> dict[str, Any]:
    reply = await api.request("GET", "/openapi.json")
    assert (reply.status, reply.headers["Content-Type"]) == (200, "application/json")
    found: dict[str, Any] = reply.body
    return found


def operations(document: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return {
        operation["operationId"]: {**operation, "path": path, "method": method}
        for path, methods in document["paths"].items()
        for method, operation in methods.items()
    }


@pytest.mark.slow
@served
async def test_the_document_is_valid(api: Api) -> None:
    from openapi_spec_validator import OpenAPIV31SpecValidator  # in the `test-slow` extra

    OpenAPIV31SpecValidator(await document(api)).validate()


@served
async def test_json_and_yaml_are_one_document(api: Api) -> None:
    reply = await api.request("GET", "/openapi.yaml")
    assert (reply.status, reply.headers["Content-Type"]) == (200, "application/yaml")
    assert yaml.load(reply.content, yaml.CSafeLoader) == await document(api)


@served
async def test_everything_that_is_served_is_described(api: Api) -> None:
    whole = await document(api)
    found = operations(whole)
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
            assert whole["x-event-types"][event], (name, event)
        assert "200" in described["responses"] or "201" in described["responses"], name


def described_codes(operation: dict[str, Any]) -> set[str]:
    return {
        code
        for status, response in operation["responses"].items()
        if int(status) >= 400
        for part in response["content"]["application/json"]["schema"]["allOf"][1:]
        for code in part["properties"]["error"]["properties"]["code"]["enum"]
    }


@served
async def test_only_parking_operations_declare_204(api: Api) -> None:
    found = operations(await document(api))
    parked = {name for name, declared in OPERATIONS.items() if declared.park is not None}
    assert parked == {name for name, described in found.items() if "204" in described["responses"]}
    for name in parked:
        answers = found[name]["responses"]
        assert "content" not in answers["204"], name
        assert "201" not in answers, name


@served
async def test_errors_with_the_same_status_are_all_described(api: Api) -> None:
    acquire = operations(await document(api))["claims.acquire"]
    conflict = acquire["responses"]["409"]
    for code in ("CLAIM_HELD", "SCOPE_CANCELLED", "DEADLINE_EXCEEDED", "IDEMPOTENCY_CONFLICT"):
        assert f"{code}: {errors.ERRORS[code].meaning}" in conflict["description"]


@served
async def test_request_schemas_state_the_validated_limits(api: Api) -> None:
    found = await document(api)
    acquire = operations(found)["claims.acquire"]
    name = acquire["requestBody"]["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2]
    schema = found["components"]["schemas"][name]
    assert schema["required"] == ["key", "scopeId", "holder", "holderSession"]
    assert schema["additionalProperties"] is False
    assert schema["properties"]["key"] == {
        "type": "string",
        "minLength": 1,
        "maxLength": 512,
        "pattern": "^(?!\\.\\.?$)[^\\u0000]+$",
    }
    renew = operations(found)["claims.renew"]
    assert [parameter["name"] for parameter in renew["parameters"]][:2] == ["spaceId", "key"]
    assert "key" not in json.dumps(renew["requestBody"]).replace("ClaimsRenewRequest", "")
    once = operations(found)["once.get"]
    required = {parameter["name"]: parameter["required"] for parameter in once["parameters"]}
    assert required == {"spaceId": True, "scopeId": True, "key": True, "waitMs": False}
    # This is the only limit that clamps silently, so the document must state it.
    waits = [schema["properties"]["waitMs"], *(p["schema"] for p in once["parameters"] if p["name"] == "waitMs")]
    capped = f"How long to wait, in milliseconds. Capped at {WAIT_MS_MAX:,}."
    assert [wait["description"] for wait in waits] == [f"{capped} Defaults to 0.", capped]
    watched = {parameter["name"]: parameter["schema"] for parameter in operations(found)["events.watch"]["parameters"]}
    seconds = WAIT_MS_MAX // 1000
    description = watched["waitSeconds"]["description"]
    assert description == f"how long to wait for an event; values above {seconds} are treated as {seconds}"


@served
async def test_server_generated_fields_are_in_no_schema(api: Api) -> None:
    found = await document(api)
    for name, schema in found["components"]["schemas"].items():
        assert "hash" not in schema.get("properties", {}), name
        if name.endswith("AdmitNodeRequest"):
            pytest.fail("a request of nothing but the node's own fields has no body")


@served
async def test_endpoints_declare_their_security_scheme(api: Api) -> None:
    found = operations(await document(api))
    assert found["healthz"]["security"] == []
    assert found["claims.acquire"]["security"] == [{"key": []}]
    assert found["whoami"]["security"] == [{"key": []}]
    assert found["spaces.create"]["security"] == [{"operatorKey": []}]


@served
async def test_responses_match_their_schemas(api: Api) -> None:
    """Check a sample of real responses against the document. Every returned field must be described."""
    found = await document(api)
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
        response = operations(found)[name]["responses"][str(reply.status)]
        reference = response["content"]["application/json"]["schema"]["$ref"]
        schema = found["components"]["schemas"][reference.rpartition("/")[2]]
        assert set(reply.body) <= set(schema["properties"]), name
        assert set(schema["required"]) <= set(reply.body), name
