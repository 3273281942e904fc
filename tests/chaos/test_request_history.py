"""The request history checks accept valid histories and detect each kind of violation."""

from typing import Any

import pytest

from chaos.checks.request_history import check_history
from chaos.harness.load.record import Request

A, B = "a", "b"


def request(client: str, kind: str, began: int, ended: int, **fields: Any) -> Request:
    defaults: dict[str, Any] = {"url": "http://n1", "method": "POST", "path": "/", "key": f"{client}-{began}"}
    return Request(client=client, kind=kind, began_ns=began, ended_ns=ended, **{**defaults, **fields})


def acquired(client: str, began: int, ended: int, generation: int, index: int) -> Request:
    reply = {"key": "k", "token": f"t{generation}-{client}", "generation": generation}
    return request(client, "claim.acquire", began, ended, status=201, reply=reply, index=index)


def released(client: str, began: int, ended: int, generation: int, index: int, **fields: Any) -> Request:
    body, reply = {"token": f"t{generation}-{client}"}, {"released": True}
    return request(
        client, "claim.release", began, ended, **{"status": 200, "body": body, "reply": reply, "index": index, **fields}
    )


STALE = {"error": {"code": "STALE_CLAIM", "message": "m", "requestId": "r"}}
UNAVAILABLE = {"error": {"code": "UNAVAILABLE", "message": "m", "requestId": "r"}}

GOOD = [
    acquired(A, 10, 20, 1, 5),
    released(A, 30, 50, 1, 6),
    acquired(B, 35, 60, 2, 7),  # requested while the release was in flight
    released(B, 70, 80, 2, 8),
]


def read(client: str, began: int, generation: int, index: int, state: str = "HELD") -> Request:
    reply = {"claims": [{"state": state, "generation": generation, "holder": client}]}
    return request(client, "claim.read", began, began + 1, method="GET", status=200, reply=reply, index=index, key=None)


def once(client: str, kind: str, began: int, state: str, index: int, **fields: Any) -> Request:
    body = {"key": "w", **fields.pop("body", {})}
    reply = {"state": state, **fields}
    return request(client, kind, began, began + 1, status=200, body=body, reply=reply, index=index)


ONCE = [
    once(A, "once.acquire", 10, "ACQUIRED", 2),
    once(B, "once.acquire", 12, "HELD", 3),
    once(A, "once.complete", 14, "DONE", 4, body={"result": 1}),
    once(B, "once.acquire", 16, "DONE", 5, result=1),
]


def admitted(client: str, began: int, attempt: int, index: int) -> Request:
    reply = {"taskId": "t", "messageId": "m", "attempt": attempt, "token": f"t{attempt}"}
    return request(client, "task.admit", began, began + 5, status=200, reply=reply, index=index)


def returned(client: str, began: int, attempt: int, index: int, **fields: Any) -> Request:
    body, reply = {"token": f"t{attempt}", "retry": True}, {"messageId": "m", "taskId": "t", "state": "PENDING"}
    defaults = {"status": 200, "body": body, "reply": reply, "index": index}
    return request(client, "task.nack", began, began + 5, **{**defaults, **fields})


def completed(client: str, began: int, attempt: int, index: int, payload: Any = 1) -> Request:
    body = {"token": f"t{attempt}", "result": {"payload": payload}}
    reply = {"messageId": "m", "taskId": "t", "state": "SUCCEEDED"}
    return request(client, "task.complete", began, began + 5, status=200, body=body, reply=reply, index=index)


def looked(client: str, began: int, state: str, index: int, outcome: Any = None) -> Request:
    reply = {"id": "t", "state": state, "outcome": outcome}
    fields = {"method": "GET", "status": 200, "reply": reply, "key": None}
    return request(client, "task.read", began, began + 5, index=index, **fields)


TASKS = [
    admitted(A, 10, 1, 2),
    returned(A, 20, 1, 3),
    admitted(B, 22, 2, 4),  # requested while the nack was in flight
    completed(B, 30, 2, 5),
    looked(A, 40, "SUCCEEDED", 6, 1),
]


@pytest.mark.parametrize(
    "history",
    [
        pytest.param(TASKS, id="one result of a task"),
        pytest.param(
            [TASKS[0], returned(A, 20, 1, 4, status=409, reply=STALE, faults=["gone"]), *TASKS[2:]],
            id="a retried nack finds the task redelivered",
        ),
        pytest.param(GOOD, id="one owner after the other"),
        pytest.param([GOOD[0], read(A, 22, 1, 5), *GOOD[1:]], id="a read sees its own claim"),
        pytest.param(
            [GOOD[0], released(A, 30, 90, 1, 9, status=409, reply=STALE, faults=["gone"]), *GOOD[2:]],
            id="a retried release finds the next owner",
        ),
        pytest.param(ONCE, id="one result for all"),
        pytest.param([request(A, "scope.create", 1, 2, key=None)], id="an unknown outcome without a key"),
    ],
)
def test_accepts_valid_histories(history: list[Request]) -> None:
    check_history(history)


@pytest.mark.parametrize(
    "history",
    [
        pytest.param([], id="nothing was recorded"),
        pytest.param([TASKS[0], *TASKS[2:]], id="a task taken from a living worker"),
        pytest.param([*TASKS[:2], admitted(B, 1, 2, 4), *TASKS[3:]], id="two holders of a task"),
        pytest.param([*TASKS, completed(B, 50, 2, 7, 2)], id="two results of a task"),
        pytest.param([*TASKS[:4], looked(A, 40, "SUCCEEDED", 6, 2)], id="another result than the one acknowledged"),
        pytest.param([*TASKS[:4], looked(A, 40, "RUNNING", 6)], id="a result that was forgotten"),
        pytest.param([*TASKS, admitted(A, 60, 3, 8)], id="a task handed out after its result"),
        pytest.param([TASKS[0], returned(A, 20, 1, 3), admitted(B, 22, 1, 4)], id="an attempt counted twice"),
        pytest.param([*GOOD, acquired(A, 85, 90, 2, 9)], id="a generation twice"),
        pytest.param([GOOD[0], acquired(B, 21, 25, 2, 6), *GOOD[1:2]], id="two owners at once"),
        pytest.param([GOOD[0], acquired(B, 21, 25, 2, 6)], id="taken from a living owner"),
        pytest.param([GOOD[0], read(A, 22, 1, 5, state="LAPSED")], id="a lease that ended by itself"),
        pytest.param([GOOD[0], read(A, 22, 0, 5)], id="a read of the state before the own write"),
        pytest.param([GOOD[0], read(A, 22, 1, 4)], id="a read at an index before the write"),
        pytest.param([*ONCE, once(B, "once.acquire", 20, "ACQUIRED", 6)], id="run twice"),
        pytest.param([*ONCE, once(B, "once.read", 20, "DONE", 6, result=2)], id="two results"),
        pytest.param(
            [released(A, 30, 50, 1, 6, status=409, reply=STALE)], id="a release rejected on its first attempt"
        ),
        pytest.param([request(A, "scope.create", 1, 2)], id="no response to a request with a key"),
        pytest.param(
            [request(A, "scope.create", 1, 2, status=503, reply=UNAVAILABLE)], id="503 to a request with a key"
        ),
        pytest.param(
            [acquired(A, 10, 20, 1, 9), released(A, 30, 50, 1, 6)], id="what came later stands earlier in the log"
        ),
    ],
)
def test_rejects_invalid_histories(history: list[Request]) -> None:
    with pytest.raises(AssertionError):
        check_history(history)
