"""Check that an outcome matches its declaration: statuses, error codes, event types and response schema.

The driver checks every operation and query of every test, which keeps the declarations complete.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import cache
from typing import Any, get_args, get_type_hints

import msgspec

from runstate_api.openapi.responses import success_statuses
from runstate_statemachine.core.declarations import Access, Operation, Query
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.errors import ERRORS
from runstate_statemachine.schema.types import WaitingResponse

ANY_CALL = {"VALIDATION_FAILED", "UNAVAILABLE", "INTERNAL", "UNAUTHENTICATED", "FORBIDDEN"}
IN_SPACE = {"SPACE_SUSPENDED"}
KEYED = {"IDEMPOTENCY_CONFLICT", "SERVICE_RATE_LIMITED"}
NEW_WORK = {"RESOURCE_EXHAUSTED"}
PLANNED = {"OPERATIONS_EXHAUSTED"}
# Any operation may emit these: by filling the space, or by finding a departed waiter in a wait queue.
ANY_CHANGE = {"space.nearly-full", "waiter.left"}


class Error(msgspec.Struct, forbid_unknown_fields=True):
    """The fields of every error."""

    code: str
    message: str
    details: dict[str, Any] | None = None


class Envelope(msgspec.Struct, forbid_unknown_fields=True):
    """The body of an error response."""

    error: Error


def conforms(declared: Operation | Query, outcome: Outcome, events: Sequence[str] = ()) -> None:
    """Raise AssertionError if the declaration does not allow the outcome."""
    if outcome.code:
        allowed = allowed_codes(declared)
        assert outcome.code in allowed, f"{declared.name} failed with {outcome.code}, which it does not declare"
        assert outcome.status == ERRORS[outcome.code].status
        refusal = msgspec.json.decode(outcome.body, type=Envelope)
        assert refusal.error.code == outcome.code
        assert refusal.error.message
        assert refusal.error.details != {}, "empty details must be omitted"
    elif outcome.status == 204:
        assert not outcome.body
    else:
        assert outcome.status in (200, 201, 202), outcome
        _decode_strictly(outcome.body, in_line(declared) if outcome.status == 202 else declared.response)
    if isinstance(declared, Operation):
        # The test primitives are not in the document, and a node may turn a 202 into another response.
        documented = declared.path and declared.apply.__module__.startswith("runstate_statemachine.")
        if documented and not outcome.code and outcome.status != 202:
            assert outcome.status in success_statuses(declared), (
                f"the `statuses` of {declared.name} lack {outcome.status}"
            )
        undeclared = set(events) - set(declared.events) - ANY_CHANGE
        if declared.name == "events.emit":
            undeclared = {type_ for type_ in undeclared if "." in type_}
        assert not undeclared, f"{declared.name} emitted {undeclared}, which it does not declare"


def allowed_codes(declared: Operation | Query) -> set[str]:
    """Return the declared error codes, plus those that any call of this kind can return."""
    allowed = ANY_CALL | {error.code for error in declared.errors}
    if declared.access is not Access.OPERATOR:
        allowed |= IN_SPACE
    if isinstance(declared, Operation):
        allowed |= set() if declared.idempotent else KEYED
        allowed |= set() if declared.urgent else NEW_WORK
        allowed |= PLANNED if declared.access is Access.SPACE and not declared.urgent else set()
    return allowed


@cache
def in_line(declared: Operation | Query) -> type:
    """Return the type of the 202 response to a client that joined a wait queue."""
    assert isinstance(declared, Operation)
    returned = get_type_hints(declared.apply)["return"]
    (found,) = [one for one in get_args(returned) if isinstance(one, type) and issubclass(one, WaitingResponse)]
    return found


def _decode_strictly(body: bytes, type_: type) -> None:
    encoded = msgspec.json.encode(msgspec.json.decode(body, type=type_))
    if encoded != body:
        sent, read = json.loads(body), json.loads(encoded)  # json reads integers of any size
        assert sent == read, f"fields that {type_.__name__} does not have: {sent} {read}"
