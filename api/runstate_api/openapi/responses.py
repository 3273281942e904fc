"""Describe the responses of an endpoint: their statuses, headers and bodies."""

from collections.abc import Iterable
from typing import Any

from runstate_api.http.endpoint import Endpoint
from runstate_api.http.node_endpoint import NodeEndpoint
from runstate_api.http.response import JSON
from runstate_statemachine.core.declarations import OPERATIONS, Access, Operation
from runstate_statemachine.schema import errors
from runstate_statemachine.schema.errors import ErrorCode

_ANY_CALL = (errors.VALIDATION_FAILED, errors.UNAVAILABLE, errors.INTERNAL)
_WITH_KEY = (errors.UNAUTHENTICATED, errors.FORBIDDEN)
_IN_SPACE = (errors.SPACE_SUSPENDED, errors.SERVICE_RATE_LIMITED)

HEADERS = {
    "X-Request-Id": "The ID of this request, as it appears in the node's log.",
    "X-Raft-Index": "For a write, `index/position` of its log entry. For a read, `index/0` of the state that was read.",
    "X-Raft-Leader": "The URL of the leader.",
    "X-Raft-Members": "The members, as comma-separated `ID=URL`, or `ID` if the URL is unknown. Absent from a stream.",
    "X-Feature-Level": "The cluster's feature level.",
    "Date": "The cluster's time, or the node's own on a streamed response. A proxy may replace it with its own.",
    "X-Cluster-Date": "The cluster's time, in the format of Date. Absent from a streamed response.",
    "Retry-After": "How long to wait before retrying, rounded up to whole seconds, from 1 to 30, if known.",
    "Retry-After-Ms": "The exact wait of Retry-After, from 50 to 30,000 milliseconds.",
    "Idempotency-Replayed": "`true` if this is the stored response to an earlier request with the same key.",
    "WWW-Authenticate": "Always `Bearer`.",
    "ETag": "The version of the file, for If-None-Match.",
    "Location": "The relative URL to request instead.",
}
_COMMON_HEADERS = ("X-Request-Id", "X-Raft-Leader", "X-Raft-Members", "Date", "X-Cluster-Date")
_STATE_HEADERS = ("X-Raft-Index", "X-Feature-Level")
# Other node endpoints send only the common headers.
_NODE_HEADERS = {"batch": _STATE_HEADERS, "events.stream": ("X-Raft-Index",)}

_DESCRIPTIONS = {
    200: "Success.",
    201: "Created.",
    202: "The caller is in the wait queue and keeps its position for `ttlSeconds`. To keep waiting, "
    "send the same request with the same Idempotency-Key.",
    204: "No work was available before the wait ended.",
}
_WAITING = {"type": "object", "required": ["waiterId"], "properties": {"waiterId": {"type": "string"}}}
# Code generators read an object without `additionalProperties` as one that is always empty.
_ANY_OBJECT = {"type": "object", "additionalProperties": True}


def success_statuses(declared: Operation) -> list[int]:
    """Return the statuses with which an operation's endpoint succeeds."""
    statuses = list(declared.statuses)
    # A waiter can keep its queue position after its request ends, unless a lookup reports the state of the wait.
    if declared.wait is not None and OPERATIONS[declared.wait.take].lookup is None:
        statuses.append(202)
    if declared.park is not None:
        statuses.append(204)
    return statuses


def operation_successes(declared: Operation, body: dict[str, Any]) -> dict[str, Any]:
    headers = (*_STATE_HEADERS, *(() if declared.idempotent else ("Idempotency-Replayed",)))
    bodies = {200: body, 201: body, 202: _WAITING, 204: None}
    return {
        str(status): _response(_DESCRIPTIONS[status], headers, bodies[status]) for status in success_statuses(declared)
    }


def query_successes(body: dict[str, Any]) -> dict[str, Any]:
    return {"200": _response(_DESCRIPTIONS[200], _STATE_HEADERS, body)}


def node_successes(endpoint: NodeEndpoint, body: dict[str, Any] | None) -> dict[str, Any]:
    """Describe the responses other than errors. `body` is None if the endpoint declares no response type."""
    if body is None:
        body = _ANY_OBJECT if endpoint.content_type == JSON else {"type": "string"}
    is_console = endpoint.name.partition(".")[0] == "console"
    headers = ("ETag",) if is_console else _NODE_HEADERS.get(endpoint.name, ())
    described = {"200": _response(_DESCRIPTIONS[200], headers, body, endpoint.content_type)}
    if is_console:
        described["304"] = _response("The file has the version given in If-None-Match.", headers, None)
    if endpoint.name == "console.file":
        described["308"] = _response("The file name is empty. The console is at `/console`.", ("Location",), None)
    return described


def failures(endpoint: Endpoint, codes: Iterable[ErrorCode]) -> dict[str, Any]:
    """Describe the given errors, and those that every endpoint with the same kind of key can return.

    Errors with the same status share one response.
    """
    all_codes: dict[str, ErrorCode] = {code.code: code for code in codes}
    if endpoint.access is not None:
        for code in (*_ANY_CALL, *_WITH_KEY, *(_IN_SPACE if endpoint.access is Access.SPACE else ())):
            all_codes.setdefault(code.code, code)
        if endpoint.method != "GET":
            all_codes.setdefault(errors.UNSUPPORTED_MEDIA_TYPE.code, errors.UNSUPPORTED_MEDIA_TYPE)
    by_status: dict[int, list[ErrorCode]] = {}
    for code in all_codes.values():
        by_status.setdefault(code.status, []).append(code)
    return {str(status): _failure(status, sharing) for status, sharing in sorted(by_status.items())}


def _failure(status: int, codes: list[ErrorCode]) -> dict[str, Any]:
    headers = ["X-Raft-Index"]
    if status in (409, 429, 503):
        headers += ["Retry-After", "Retry-After-Ms"]
    if status == 401:
        headers.append("WWW-Authenticate")
    narrowed = {"properties": {"error": {"properties": {"code": {"enum": [code.code for code in codes]}}}}}
    description = "; ".join(f"{code.code}: {code.meaning}" for code in codes)
    return _response(description, headers, {"allOf": [{"$ref": "#/components/schemas/Error"}, narrowed]})


def _response(
    description: str, headers: Iterable[str], body: dict[str, Any] | None, content_type: str = JSON
) -> dict[str, Any]:
    return {
        "description": description,
        "headers": {name: {"$ref": f"#/components/headers/{name}"} for name in (*_COMMON_HEADERS, *headers)},
        **({} if body is None else {"content": {content_type: {"schema": body}}}),
    }


def error_schema() -> dict[str, Any]:
    return {
        "type": "object",
        "required": ["error"],
        "properties": {
            "error": {
                "type": "object",
                "required": ["code", "message", "requestId"],
                "properties": {
                    "code": {"type": "string", "enum": sorted(errors.ERRORS)},
                    "message": {"type": "string"},
                    "requestId": {"type": "string"},
                    "details": _ANY_OBJECT,
                },
            }
        },
    }
