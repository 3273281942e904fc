"""The declarations of all operations and queries are consistent."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, get_type_hints

import msgspec
import pytest

import runstate_statemachine.machine  # noqa: F401 (declares every operation and event)
from runstate_statemachine.core.declarations import (
    EVENT_TYPES,
    OPERATIONS,
    QUERIES,
    Access,
    Audit,
    Permission,
    event_types,
    operation,
)
from runstate_statemachine.schema.errors import ERRORS
from runstate_statemachine.schema.types import COUNT_MAX, Record, Request, Response
from runstate_statemachine.store.tables import DUE_KINDS, TABLES
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.specimens import Done, Put

DECLARED = {**OPERATIONS, **QUERIES}
ROUTED = {name: declared for name, declared in DECLARED.items() if declared.path}


def wire_fields(request: type[Request]) -> dict[str, Any]:
    return {field.encode_name: field for field in msgspec.structs.fields(request)}


@pytest.mark.parametrize("name", DECLARED)
def test_names_have_the_form_primitive_dot_verb(name: str) -> None:
    assert name == "whoami" or re.fullmatch(r"[a-z]+(-[a-z]+)*\.[a-z]+(-[a-z]+)*", name)


@pytest.mark.parametrize("name", ROUTED)
def test_path_placeholders_are_required_request_fields(name: str) -> None:
    declared = ROUTED[name]
    assert declared.path.startswith("/")
    fields = wire_fields(declared.request)
    for placeholder in re.findall(r"\{([^}]*)\}", declared.path):
        assert placeholder in fields, placeholder
        assert fields[placeholder].required, placeholder


def test_no_two_calls_share_method_and_path() -> None:
    routes = [
        (declared.access is Access.OPERATOR, declared.method, re.sub(r"\{[^}]*\}", "{}", declared.path))
        for declared in ROUTED.values()
    ]
    assert len(set(routes)) == len(routes)


@pytest.mark.parametrize("name", OPERATIONS)
def test_operation_is_neither_a_get_nor_a_query(name: str) -> None:
    assert OPERATIONS[name].method in ("", "POST", "PUT", "PATCH", "DELETE")
    assert name not in QUERIES


@pytest.mark.parametrize("name", QUERIES)
def test_query_is_a_read_and_declares_topics_if_it_waits(name: str) -> None:
    declared = QUERIES[name]
    with_body = ("/verify", "/poll", "/cancellations", "/work/watch", "/streams/read")
    assert declared.method == "GET" or declared.path.endswith(with_body)
    waits = {"waitMs", "waitSeconds"} & wire_fields(declared.request).keys()
    assert bool(waits) == (declared.topics is not None)


@pytest.mark.parametrize("name", DECLARED)
def test_declared_errors_and_permissions_are_valid(name: str) -> None:
    declared = DECLARED[name]
    assert all(ERRORS[error.code] is error for error in declared.errors)
    assert len(set(declared.errors)) == len(declared.errors)
    assert declared.permissions <= frozenset(Permission)
    if declared.access is Access.SPACE:
        assert declared.permissions, "any API key of the space could call it"


@pytest.mark.parametrize("name", DECLARED)
def test_declaration_has_a_summary_and_request_and_response_types(name: str) -> None:
    declared = DECLARED[name]
    assert declared.doc.strip().splitlines()[0].endswith(".")
    assert issubclass(declared.request, Request)
    assert issubclass(declared.response, Response)


@pytest.mark.parametrize("name", OPERATIONS)
def test_waiting_operation_resumes_through_an_internal_operation(name: str) -> None:
    wait = OPERATIONS[name].wait
    if wait is not None:
        take = OPERATIONS[wait.take]
        assert take.access is Access.SYSTEM
        assert not take.path


@pytest.mark.parametrize("name", OPERATIONS)
def test_parked_operation_declares_a_matching_rollback(name: str) -> None:
    park = OPERATIONS[name].park
    if park is not None:
        back = OPERATIONS[park.rollback]
        assert back.access is Access.SYSTEM or back.permissions >= OPERATIONS[name].permissions
        assert back.urgent
        assert get_type_hints(park.undo)["return"] == list[back.request]
        assert "wait_ms" in OPERATIONS[name].request.__struct_fields__


def integers(info: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    """Yield every integer in a type, at any depth, with its field name."""
    match info:
        case msgspec.inspect.IntType():
            yield name, info
        case msgspec.inspect.StructType():
            for field in info.fields:
                yield from integers(field.type, field.encode_name)
        case msgspec.inspect.UnionType():
            for one in info.types:
                yield from integers(one, name)
        case msgspec.inspect.DictType():
            yield from integers(info.key_type, name)
            yield from integers(info.value_type, name)
        case msgspec.inspect.Metadata():
            yield from integers(info.type, name)
        case msgspec.inspect.FloatType() | msgspec.inspect.AnyType():
            raise AssertionError(f"{name}: a request field must have a bounded type")
        case _:
            for part in ("item_type", "item_types"):
                found = getattr(info, part, ())
                for one in found if isinstance(found, tuple) else [found]:
                    yield from integers(one, name)


@pytest.mark.parametrize("name", DECLARED)
def test_request_integers_are_bounded_to_fit_a_record(name: str) -> None:
    """A record accepts an integer of more than 64 bits, but then no dump or snapshot can be written."""
    for field, integer in integers(msgspec.inspect.type_info(DECLARED[name].request)):
        assert integer.ge is not None, field
        if field in ("waitMs", "waitSeconds"):  # clamped; see `test_huge_wait_is_clamped`
            continue
        assert integer.le is not None, field
        msgspec.msgpack.encode((integer.ge, integer.le))
        assert integer.le <= COUNT_MAX or field in ("incarnation", "members", "connected"), (
            "too large for some JSON clients"
        )


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("claims.acquire", {"key": "k", "holder": "bob", "holder_session": "s"}),
        ("permits.acquire", {"units": 1, "holder": "bob", "holder_session": "s"}),
        ("allowances.wait", {"units": 1, "holder": "bob", "ttl_seconds": 5}),
    ],
)
def test_huge_wait_is_clamped(driver: Driver, name: str, arguments: dict[str, Any]) -> None:
    run = driver.do("scopes.create")["id"]
    driver.do("claims.acquire", key="k", scope_id=run, holder="ann", holder_session="s")
    pool = driver.do("permits.create", name="p", units=1)["id"]
    driver.do("permits.acquire", permit_id=pool, scope_id=run, units=1, holder="ann", holder_session="s")
    quota = driver.do("allowances.create", name="q", units_limit=1, window_seconds=60)["id"]
    driver.do("allowances.consume", allowance_id=quota, scope_id=run, holder="ann")
    ids = {"permit_id": pool, "allowance_id": quota}
    asked = {field: ids[field] for field in ids if field in OPERATIONS[name].request.__struct_fields__}
    assert driver.do(name, scope_id=run, wait_ms=2**70, **asked, **arguments).status == 202
    assert driver.first.store.dump(), "nothing in it is too large"


def test_event_types_are_an_aggregate_and_a_past_participle() -> None:
    for event, meaning in EVENT_TYPES.items():
        assert re.fullmatch(r"[a-z]+(-[a-z]+)*\.[a-z]+(-[a-z]+)*", event), event
        assert meaning, event
        assert not meaning.endswith("."), event


@pytest.mark.parametrize("name", TABLES)
def test_table_records_are_frozen_and_decodable(name: str) -> None:
    table = TABLES[name]
    assert issubclass(table.record, Record)
    assert table.record.__struct_config__.frozen
    msgspec.msgpack.Decoder(table.record)


def test_due_kinds_name_their_table() -> None:
    for kind, (table, due) in DUE_KINDS.items():
        assert due in table.due
        assert due.kind == kind
        assert due.clock in ("lease", "wall")


# ---------------------------------------------------------------------- invalid declarations


@pytest.mark.usefixtures("specimens")
def test_duplicate_names_and_undeclared_events_are_rejected() -> None:
    def again(context: Any, request: Put) -> Done:
        """Again."""
        raise NotImplementedError

    with pytest.raises(AssertionError, match=r"specimens\.put"):
        operation("specimens.put", "POST /again")(again)
    with pytest.raises(AssertionError, match="not declared with event_types"):
        operation("specimens.again", "POST /again", events=("specimen.unheard",))(again)
    with pytest.raises(AssertionError, match=r"specimen\.put"):
        event_types(specimen_put="again")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"drains": False}, "must set `audit`"),
        ({"urgent": True}, "must set `audit`"),
        ({"audit": Audit.NONE, "access": Access.OPERATOR}, "must not set `audit`"),
        ({"audit": Audit.NONE}, "must set `drains`"),
        ({"audit": Audit.NONE, "urgent": True, "drains": False}, "must not set `drains`"),
    ],
)
@pytest.mark.usefixtures("specimens")
def test_an_operation_must_decide_on_the_audit_log_and_full_memory(options: dict[str, Any], message: str) -> None:
    def undecided(context: Any, request: Put) -> Done:
        """Undecided."""
        raise NotImplementedError

    with pytest.raises(AssertionError, match=message):
        operation("specimens.undecided", "POST /undecided", **options)(undecided)


@pytest.mark.usefixtures("specimens")
def test_an_operation_without_a_docstring_cannot_be_declared() -> None:
    def silent(context: Any, request: Put) -> Done:
        raise NotImplementedError

    with pytest.raises(AssertionError):
        operation("specimens.silent", "POST /silent")(silent)
