"""Invalid input to every declared endpoint gets the declared error, names the field and changes nothing.

The requests are generated from the declarations (`specimens`): wrong types, values at and beyond each limit, unknown
fields, Unicode, U+0000, payloads of 64 KiB and one byte more, nesting of 64 and 65, and huge bodies.
"""

from __future__ import annotations

import json
from typing import Any

import pytest
from msgspec import inspect

from runstate_statemachine import registry
from runstate_statemachine.core.declarations import OPERATIONS, QUERIES, Access, Operation, Query
from runstate_statemachine.schema.errors import ERRORS
from tests.api.support.server import OPERATOR_KEY, Api, Reply, served
from tests.api.support.specimens import Bad, Specimen, example

pytestmark = pytest.mark.slow

assert registry.PRIMITIVES

DECLARED = [declared for declared in (*OPERATIONS.values(), *QUERIES.values()) if declared.path]
DECLARED_OPERATIONS = [declared for declared in DECLARED if isinstance(declared, Operation)]
NOT_ACCEPTED = {"VALIDATION_FAILED", "INTERNAL", "UNAUTHENTICATED", "FORBIDDEN", "SPACE_SUSPENDED"}
ANY_CALL = {"VALIDATION_FAILED", "UNAUTHENTICATED", "FORBIDDEN", "SPACE_SUSPENDED", "UNAVAILABLE", "RESOURCE_EXHAUSTED"}


async def ask(api: Api, declared: Operation | Query, path: str, body: bytes | None, **options: Any) -> Reply:
    key = OPERATOR_KEY if declared.access is Access.OPERATOR else api.key
    options.setdefault("key", key)
    return await api.request(declared.method, path, *(() if body is None else (body,)), **options)


async def all_permissions(api: Api) -> None:
    api.key = await api.make_key("work", "resource_config", "read", "admin")


@pytest.mark.slow
@served
async def test_invalid_request_names_the_field_and_changes_nothing(api: Api) -> None:
    await all_permissions(api)
    before, index = api.replica.machine.store.dump(), api.replica.machine.index
    kinds = set()
    for declared in DECLARED:
        specimen = Specimen(declared, api.space)
        cases = list(specimen.all_bad())
        # The handling of a malformed body does not depend on the fields, so one endpoint of each kind gets them.
        if specimen.takes_body and (kind := (type(declared), declared.access, declared.method)) not in kinds:
            kinds.add(kind)
            cases += specimen.malformed_bodies()
        for bad in cases:
            expect_refusal(bad, await ask(api, declared, bad.path, bad.body))
        assert api.replica.machine.index == index, f"an invalid request to {declared.name} reached the log"
    assert api.replica.machine.store.dump() == before


def expect_refusal(bad: Bad, reply: Reply) -> None:
    assert (reply.status, reply.code) == (400, "VALIDATION_FAILED"), (bad.why, bad.path, reply)
    message = reply.error["message"]
    named = {bad.field, "body"} if "surrogate" in bad.why or "is null" in bad.why else {bad.field}
    if any(damage in bad.why for damage in ("NaN", "Infinity", "surrogate")):  # invalid JSON names the outer field
        named.add(bad.field.partition(".")[0])
    assert any(message.startswith(field) for field in named), (bad.why, bad.path, message)
    assert len(message) < 500, message


@pytest.mark.parametrize("declared", DECLARED, ids=lambda declared: declared.name)
@served
async def test_valid_request_gets_a_declared_response(api: Api, declared: Operation | Query) -> None:
    """A valid request gets a declared response, whether it creates an object or names a missing one."""
    await all_permissions(api)
    specimen = Specimen(declared, api.space)
    for optional in (False, True):
        values = specimen.fitting()
        if optional:
            values |= {f.name: example(f.plain) for f in specimen.fields if f.name not in specimen.in_path}
        if specimen.takes_body:
            reply = await ask(api, declared, specimen.path(), json.dumps(values).encode())
        else:
            reply = await ask(api, declared, f"{specimen.path()}?{specimen.query(values)}", None)
        allowed = ANY_CALL | {error.code for error in declared.errors}
        assert reply.code == "" or reply.code in allowed, (declared.name, optional, reply)
        assert reply.code != "INTERNAL"
        assert reply.code == "" or ERRORS[reply.code].status == reply.status


@served
async def test_payload_at_the_limits_is_accepted(api: Api) -> None:
    await all_permissions(api)
    deep: Any = 1
    for _ in range(64):
        deep = [deep]
    for declared in DECLARED_OPERATIONS:
        specimen = Specimen(declared, api.space)
        for field in specimen.fields:
            if isinstance(field.plain, inspect.RawType):
                limits = [{"a": "é" * 2_044}] if declared.name == "events.emit" else ["x" * 65_534, "é" * 32_767, deep]
                for value in (*limits, None, {"a": 12345678901234567890123}):
                    body = json.dumps({**specimen.fitting(), field.name: value}).encode()
                    reply = await ask(api, declared, specimen.path(), body)
                    assert reply.code not in NOT_ACCEPTED, (declared.name, field.name, reply)


@served
async def test_null_is_absent_where_a_field_is_optional(api: Api) -> None:
    await all_permissions(api)
    for declared in DECLARED_OPERATIONS:
        specimen = Specimen(declared, api.space)
        nulls = {f.name: None for f in specimen.fields if not f.required and f.name not in specimen.in_path}
        if "amountMinor" in nulls:  # either it or `amount` is required
            nulls["amount"] = "0.0004"
        if declared.name == "purges.create":  # either it or `scopeId` is required
            nulls["olderThanSeconds"] = 0
        if declared.name == "cluster.add-member":
            nulls["peerAddress"] = "127.0.0.1:7080"
        if declared.name == "calls.begin":  # a step needs exactly one field
            nulls["steps"] = [{"once": {"key": "k", "fingerprint": None}, "pool": None}]
        if declared.name == "calls.end":
            nulls["steps"] = [{"releaseGrant": {"grantId": "g", "token": "t"}, "failOnce": None}]
        reply = await ask(api, declared, specimen.path(), json.dumps({**specimen.fitting(), **nulls}).encode())
        assert reply.code not in NOT_ACCEPTED, (declared.name, reply)
