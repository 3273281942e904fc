"""JSON Schemas of requests and responses."""

from __future__ import annotations

import msgspec

from runstate_api.openapi.schemas import Schemas
from runstate_statemachine.schema.types import Id, Key, LeaseSeconds, Request, Response, WaitMs


class Sample(Request, frozen=True, kw_only=True):
    key: Key
    scope_id: Id
    lease_seconds: LeaseSeconds | None = None
    wait_ms: WaitMs = 0


class Inner(Response, frozen=True):
    count: int


class Outer(Response, frozen=True):
    inner: Inner
    name: str | None


def test_body_schema_has_only_the_given_fields() -> None:
    schemas = Schemas()
    described = schemas.request(Sample, ["scopeId", "leaseSeconds"], "claims.acquire-now")
    assert described.schema == {"$ref": "#/components/schemas/ClaimsAcquireNowRequest"}
    assert described.required
    component = schemas.components()["ClaimsAcquireNowRequest"]
    assert list(component["properties"]) == ["scopeId", "leaseSeconds"]
    assert component["required"] == ["scopeId"]
    assert component["additionalProperties"] is False
    assert not schemas.request(Sample, ["waitMs"], "other").required


def test_a_default_is_described_without_the_keyword_that_makes_generators_require_the_field() -> None:
    schemas = Schemas()
    schemas.request(Sample, ["leaseSeconds", "waitMs"], "sample")
    lease, wait = schemas.components()["SampleRequest"]["properties"].values()
    assert "default" not in lease | wait
    assert (lease["x-default"], wait["x-default"]) == (None, 0)
    assert "description" not in lease
    assert wait["description"].endswith("Capped at 30,000. Defaults to 0.")


def test_response_schema_registers_nested_components() -> None:
    schemas = Schemas()
    assert schemas.reference(Outer) == {"$ref": "#/components/schemas/Outer"}
    assert set(schemas.components()) == {"Outer", "Inner"}
    schemas.reference(Outer)


def test_parameters_are_never_null_and_patterns_are_portable() -> None:
    fields = Schemas().fields(Sample, "query")
    assert fields["leaseSeconds"].schema == {"type": "integer", "minimum": 1, "maximum": 3600}
    assert fields["waitMs"].schema == {
        "type": "integer",
        "minimum": 0,
        "description": "How long to wait, in milliseconds. Capped at 30,000.",
    }
    assert fields["scopeId"].schema["pattern"] == "^[A-Za-z0-9_-]+$"
    assert (fields["scopeId"].required, fields["waitMs"].required) == (True, False)


def test_descriptions_use_the_json_field_names() -> None:
    class Lease(msgspec.Struct, rename="camel"):
        """expires_at_ms: When `lease_clock` ends it."""

        expires_at_ms: int

    schemas = Schemas()
    schemas.reference(Lease)
    assert schemas.components()["Lease"]["description"] == "expiresAtMs: When `lease_clock` ends it."
