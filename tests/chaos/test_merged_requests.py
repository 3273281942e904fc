"""The request checks look inside bulk and merged requests, and the coverage checks notice an unused path."""

from typing import Any

import pytest

from chaos.checks import coverage
from chaos.checks.linearizability import once_keys_are_linearizable
from chaos.checks.request_history import check_history
from chaos.harness.committed_log import AppliedOperation, Replay
from chaos.harness.load.record import Request
from chaos.workloads import gather
from tests.chaos.test_request_history import TASKS, A, B, admitted, once, request

KEY = {"scopeId": "s", "key": "w"}


def ok(kind: str, began: int, body: dict[str, Any] | None, reply: dict[str, Any], **fields: Any) -> Request:
    return request(A, kind, began, began + 5, status=200, body=body, reply=reply, **fields)


def begun(began: int, state: str, *, index: int = 0, faults: tuple[str, ...] = (), **fields: Any) -> Request:
    found = {"once": {"state": state, **fields}}
    reply = {"steps": [found]} if state == "ACQUIRED" else {"steps": [], **found}
    body = {"scopeId": "s", "holder": A, "steps": [{"once": {"key": "w"}}]}
    return ok("call.begin", began, body, reply, index=index, faults=list(faults))


def ended(began: int, token: str, result: int, error: str = "", **fields: Any) -> Request:
    step = {"errorCode": error} if error else {"completeOnce": {"state": "DONE"}}
    body = {"steps": [{"completeOnce": {**KEY, "token": token, "result": result}}]}
    return ok("call.end", began, body, {"steps": [step]}, **fields)


FORGOT = ok("once.forget", 30, KEY, {"state": "FORGOTTEN"})
FIRST = [begun(10, "ACQUIRED", token="t1"), ended(20, "t1", 1), FORGOT]
SECOND = [begun(40, "ACQUIRED", token="t2"), ended(50, "t2", 2)]


@pytest.mark.parametrize(
    "history",
    [
        pytest.param([*FIRST, *SECOND, begun(60, "DONE", result=2)], id="two generations"),
        pytest.param([*FIRST, begun(34, "DONE", result=1)], id="a result during its forget"),
        pytest.param([FIRST[0], ended(29, "t1", 1, "STALE_CLAIM", faults=["gone"]), FORGOT], id="a retried completion"),
        pytest.param([*FIRST, begun(26, "DONE", result=1, faults=("gone",)), begun(40, "HELD")], id="a delayed copy"),
    ],
)
def test_valid_once_histories_are_accepted(history: list[Request]) -> None:
    assert not list(once_keys_are_linearizable(history))
    check_history(history)


@pytest.mark.parametrize(
    "history",
    [
        pytest.param([*FIRST, begun(36, "DONE", result=1)], id="a forgotten result"),
        pytest.param([*FIRST, once(B, "once.acquire", 36, "DONE", 0, result=1)], id="the same, from once.acquire"),
        pytest.param([*FIRST, *SECOND, begun(60, "DONE", result=1)], id="the result of an earlier generation"),
        pytest.param([*FIRST[:2], *SECOND], id="executed again without a forget"),
        pytest.param([*FIRST, SECOND[0], ended(50, "t1", 2)], id="completed with an old token"),
        pytest.param([*FIRST, begun(40, "HELD")], id="held by nobody"),
        pytest.param([*FIRST[:2], ok("once.forget", 30, KEY, {"state": "ABSENT"})], id="a forget misses the result"),
    ],
)
def test_invalid_once_histories_are_detected(history: list[Request]) -> None:
    assert len(list(once_keys_are_linearizable(history))) == 1


def test_an_unlogged_result_must_be_current_at_its_index() -> None:
    replay = Replay([])
    for index, name, one in ((5, "calls.end", FIRST[1]), (8, "once.forget", FORGOT)):
        replay.record(index, 0, AppliedOperation(name, one.body or {}, 200, one.reply, False, "space"))
    replay.check_responses([begun(1, "DONE", result=1, index=index) for index in (5, 7)])
    for index, result in ((4, 1), (8, 1), (6, 2)):
        with pytest.raises(AssertionError):
            replay.check_responses([begun(1, "DONE", result=result, index=index)])


def test_a_request_that_is_applied_after_its_rejection_is_detected() -> None:
    replay, reply = Replay([]), {"error": {"code": "CLAIM_HELD"}}
    replay.applied_at["k"] = (5, 0)
    rejected = [request(A, "claim.acquire", 1, 2, status=409, reply=reply, key="k", index=index) for index in (4, 6)]
    assert [len(list(replay.check_rejections([one]))) for one in rejected] == [1, 0]


@pytest.mark.parametrize(
    ("name", "arguments", "status", "found"),
    [
        ("scopes.create", {"key": "k"}, 200, True),
        ("messages.send", {"workKey": "k"}, 200, True),
        ("scopes.create", {"key": "k"}, 201, False),
        ("scopes.create", {}, 200, False),
        ("once.acquire", {"key": "k"}, 200, False),
    ],
)
def test_only_a_match_by_key_is_exempt_from_the_duplicate_count(name, arguments, status, found):
    assert AppliedOperation(name, arguments, status, {}, False, "space").found_existing is found


def admitted_many(began: int, attempt: int) -> Request:
    return ok("task.admit-many", began, {"maxTasks": 2}, {"tasks": [admitted(A, began, attempt, 0).reply]})


def completed_many(**ended: str) -> Request:
    body = {"messages": [{"messageId": "m", "token": "t1", "result": {"payload": 1}}]}
    return ok("task.complete-many", 20, body, {"messages": [{"messageId": "m", **ended}]})


def watched(**event: Any) -> Request:
    return ok("task.watch", 30, None, {"events": [{"aggregate": {"id": "t"}, **event}]}, method="GET")


def submitted_many(task: str) -> Request:
    return ok("task.submit-many", 1, {"tasks": [{"taskKey": "k"}, {"taskKey": "next"}]}, {"tasks": [{"taskId": task}]})


BULK = [submitted_many("t"), admitted_many(10, 1), completed_many(taskId="t", state="SUCCEEDED")]


@pytest.mark.parametrize(
    "wrong",
    [
        pytest.param(submitted_many("other"), id="two tasks with one key"),
        pytest.param(admitted_many(40, 2), id="admitted after its result"),
        pytest.param(completed_many(errorCode="STALE_CLAIM"), id="a live token is rejected"),
        pytest.param(watched(task={"id": "t", "state": "SUCCEEDED", "outcome": 2}), id="another result in an event"),
        pytest.param(watched(), id="an event without its task"),
        pytest.param(TASKS[0], id="the same attempt through the single operation"),
    ],
)
def test_a_violation_inside_a_bulk_request_is_detected(wrong: Request) -> None:
    valid = [*BULK, watched(task={"id": "t", "state": "SUCCEEDED", "outcome": 1})]
    check_history(valid)
    with pytest.raises(AssertionError):
        check_history([*valid, wrong])


def sdk_operations(worker: str) -> list[AppliedOperation]:
    tokens, jobs = [{"token": "a"}, {"token": "b"}], [{"input": f"{worker}-1"}] * gather.JOBS
    steps: list[dict[str, Any]] = [{"releaseGrant": {}}, {"completeOnce": {"token": "c"}}]
    operations: list[tuple[str, dict[str, Any], dict[str, Any]]] = [
        ("groups.submit-many", {"tasks": jobs}, {"tasks": jobs}),
        ("tasks.admit-many", {"holder": worker}, {"tasks": tokens}),
        ("messages.complete-many", {"messages": tokens}, {"messages": [{}, {}]}),
        ("calls.begin", {"holder": worker}, {"steps": [{"once": {"token": "c"}}, {}, {}, {}]}),
        ("calls.end", {"steps": steps}, {"steps": steps}),
    ]
    return [AppliedOperation(name, sent, 200, body, False, "space") for name, sent, body in operations]


@pytest.mark.parametrize("unused", range(len(coverage.SDK_PATHS)))
def test_each_sdk_must_use_each_path(unused: int) -> None:
    python, node = sdk_operations("w1"), sdk_operations("node4")
    assert not list(coverage.check_sdk_paths(python + node, with_node=True))
    assert not list(coverage.check_sdk_paths(python, with_node=False))
    del node[unused]
    assert f"no Node worker {coverage.SDK_PATHS[unused]}" in coverage.check_sdk_paths(python + node, with_node=True)


def test_the_load_must_use_each_path() -> None:
    history = [*FIRST, *BULK, begun(26, "DONE", result=1), watched(task={"id": "t", "state": "SUCCEEDED"})]
    assert list(coverage.check_http_paths(Replay([]), history)) == [
        "no once.acquire request received a known result without a log entry"
    ]
    assert len(list(coverage.check_http_paths(Replay([]), []))) == 8


def test_each_node_must_use_segments() -> None:
    pages = [(node, f"runstate_raft_image_segment_records {count}\n") for node, count in (("n1", 7), ("n2", 0))]
    assert list(coverage.check_segments(pages)) == ["n2 keeps no finished record in a segment"]
