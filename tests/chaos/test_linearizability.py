"""The linearizability search accepts linearizable histories and rejects all others."""

from itertools import permutations
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chaos.checks.linearizability import Operation, claims_are_linearizable, find_violation
from chaos.harness.load.record import Request
from tests.chaos.test_request_history import STALE, A, B, acquired, released, request

HELD = {"error": {"code": "CLAIM_HELD", "message": "m", "requestId": "r"}}


def of_the_key(one: Request) -> Request:
    """Put the claim's key in the path and body, as the load generator does."""
    body = {**(one.body or {}), "key": "k"}
    path = "/claims?scopeId=s&key=k" if one.method == "GET" else f"/claims/k/{one.kind.rpartition('.')[2]}"
    return Request(**{name: getattr(one, name) for name in one.__struct_fields__} | {"body": body, "path": path})


def refused(client: str, began: int, ended: int) -> Request:
    return request(client, "claim.acquire", began, ended, status=409, reply=HELD)


def read(began: int, ended: int, *held: int) -> Request:
    reply = {"claims": [{"state": "HELD", "generation": generation} for generation in held]}
    return request(A, "claim.read", began, ended, method="GET", status=200, reply=reply)


def renewed(client: str, began: int, ended: int, generation: int, **fields: Any) -> Request:
    body = {"token": f"t{generation}-{client}"}
    return request(client, "claim.renew", began, ended, **{"status": 200, "body": body, **fields})


FIRST = [acquired(A, 10, 20, 1, 0), released(A, 30, 50, 1, 0)]
THEN = [acquired(B, 35, 60, 2, 0), released(B, 70, 80, 2, 0)]


@pytest.mark.parametrize(
    "history",
    [
        pytest.param([*FIRST, *THEN], id="one after the other, asked for meanwhile"),
        pytest.param([*FIRST, refused(B, 40, 90), *THEN], id="refused at a moment when it was held"),
        pytest.param([*FIRST, read(45, 75), read(40, 41, 1), *THEN], id="reads meanwhile"),
        pytest.param([FIRST[0], renewed(A, 21, 29, 1), FIRST[1]], id="renewed by its owner"),
        pytest.param(
            [FIRST[0], released(A, 30, 90, 1, 0, status=409, reply=STALE, faults=["gone"]), *THEN],
            id="a retried release finds the next owner",
        ),
    ],
)
def test_accepts_linearizable_claim_histories(history: list[Request]) -> None:
    assert not list(claims_are_linearizable(map(of_the_key, history)))


@pytest.mark.parametrize(
    "history",
    [
        pytest.param([FIRST[0], acquired(B, 21, 25, 2, 0), FIRST[1]], id="two owners at once"),
        pytest.param([*FIRST, acquired(B, 60, 70, 1, 0)], id="a generation given twice"),
        pytest.param([*FIRST, refused(B, 60, 70)], id="rejected after a release: a lost write"),
        pytest.param([*FIRST, read(60, 70, 1)], id="an old read"),
        pytest.param([*FIRST, *THEN, read(90, 95), read(96, 97, 2)], id="reads that go back"),
        pytest.param([FIRST[0], read(21, 22)], id="a read that forgets"),
        pytest.param([*FIRST, renewed(A, 60, 70, 1)], id="a spent token that counts"),
        pytest.param([*FIRST, *THEN, renewed(A, 61, 69, 1)], id="the token of the one before"),
        pytest.param([FIRST[1], acquired(A, 60, 70, 1, 0)], id="released before it was acquired"),
    ],
)
def test_rejects_non_linearizable_claim_histories(history: list[Request]) -> None:
    assert len(list(claims_are_linearizable(map(of_the_key, history)))) == 1


# A register: each operation writes a value or reads one.
OPERATIONS = st.lists(
    st.tuples(st.integers(0, 12), st.integers(1, 8), st.booleans(), st.integers(0, 2)), min_size=1, max_size=5
)


@given(OPERATIONS)
def test_search_agrees_with_brute_force(drawn: list[tuple[int, int, bool, int]]) -> None:
    def write(value: int) -> Any:
        return lambda state: value

    def see(value: int) -> Any:
        return lambda state: state if state == value else None

    history = [
        Operation(began, began + took, write(value) if writes else see(value)) for began, took, writes, value in drawn
    ]

    def explains(order: tuple[Operation[int], ...]) -> bool:
        state: int | None = 0
        for place, one in enumerate(order):
            if state is None or any(later.ended < one.began for later in order[place:]):
                return False
            state = one.step(state)
        return state is not None

    assert (find_violation(history, 0) is None) == any(map(explains, permutations(history)))


def test_search_handles_thousands_of_operations() -> None:
    """Four busy clients on one register produce thousands of operations, few of which overlap."""
    history = [Operation(at, at + 35, lambda state, value=at: value) for at in range(0, 20_000, 10)]  # type: ignore[misc]
    assert find_violation(history, 0) is None
    history.append(Operation(20_100, 20_101, lambda state: None, "impossible"))
    stuck = find_violation(history, 0)
    assert stuck is not None
    assert stuck.what == "impossible"
