"""Converting the exceptions of endpoints to API errors."""

from __future__ import annotations

import logging
import weakref

import pytest

from runstate_api.core.error_mapping import to_api_error
from runstate_api.core.replica import DiskExhausted, Unavailable
from runstate_statemachine.schema.errors import CONFLICT, INTERNAL, RESOURCE_EXHAUSTED, UNAVAILABLE, ApiError
from tests.api.support.server import Api, served


def test_api_error_passes_through() -> None:
    refused = ApiError(CONFLICT, "other settings", differs=["units"])
    assert to_api_error(refused, "req_1") is refused


def test_missing_leader_maps_to_unavailable() -> None:
    refused = to_api_error(Unavailable("no leader took it"), "req_1")
    assert (refused.error, refused.message) == (UNAVAILABLE, "no leader took it; nothing was changed")


def test_full_disk_maps_to_resource_exhausted() -> None:
    refused = to_api_error(DiskExhausted("n1 has 3 MiB"), "req_1")
    assert (refused.error, refused.message) == (RESOURCE_EXHAUSTED, "n1 has 3 MiB")


def test_a_rejected_request_is_freed_without_the_garbage_collector() -> None:
    class Request:
        error = None

    def handle(request: Request) -> None:
        request.error = DiskExhausted("not enough memory")  # type: ignore[assignment]
        raise request.error  # type: ignore[misc]

    request = Request()
    alive = weakref.ref(request)
    try:
        handle(request)
    except DiskExhausted as error:
        to_api_error(error, "req_1")
    del request
    assert alive() is None


def test_memory_error_says_the_outcome_is_unknown() -> None:
    failed = to_api_error(MemoryError(), "req_1")
    assert failed.error == INTERNAL
    assert "ran out of memory, and the request may have been applied" in failed.message


def test_unexpected_exception_is_logged_but_not_returned(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.ERROR, "runstate.http"):
        refused = to_api_error(KeyError("secret"), "req_1")
    assert refused.error is INTERNAL
    assert "secret" not in refused.message
    assert "secret" in caplog.text
    assert [vars(record)["request_id"] for record in caplog.records] == ["req_1"]


@served
async def test_full_disk_rejects_new_work_but_allows_renewal_and_release(api: Api) -> None:
    run = await api.run()
    claim = {"key": "k", "scopeId": run, "holder": "h", "holderSession": "s"}
    token = {"token": (await api.call("POST", "/claims", claim))["token"]}
    api.replica.exhausted = "n1 has 3 MiB"
    assert (await api.operate("GET", "/cluster"))["refusesNewWork"] == "n1 has 3 MiB"
    refused = await api.call("POST", "/claims", {**claim, "key": "other"})
    assert (refused.status, refused.code, refused.error["message"]) == (507, "RESOURCE_EXHAUSTED", "n1 has 3 MiB")
    operations = [
        {"method": "POST", "path": "/claims/k/renew", "body": token},
        {"method": "POST", "path": "/scopes", "body": {"name": "new"}},
    ]
    batch = await api.call("POST", "/batch", {"operations": operations})
    assert [result["status"] for result in batch["results"]] == [200, 507]
    assert (await api.call("POST", "/claims/k/release", token)).status == 200
    assert (await api.call("GET", f"/scopes/{run}")).status == 200
    assert (await api.operate("PATCH", f"/spaces/{api.space}", {"suspended": False})).status == 200
    api.replica.exhausted = None
    assert (await api.operate("GET", "/cluster"))["refusesNewWork"] is None
    assert (await api.call("POST", "/claims", {**claim, "key": "other"})).status == 201


@served
async def test_replay_and_authorization_precede_the_full_disk_error(api: Api) -> None:
    run = await api.run()
    claim = {"key": "k", "scopeId": run, "holder": "h", "holderSession": "s"}
    reader = await api.make_key("read")
    first = await api.call("POST", "/claims", claim, idempotency_key="one")
    api.replica.exhausted = "the disk is full"
    again = await api.call("POST", "/claims", claim, idempotency_key="one")
    assert (again.status, again.body) == (201, first.body)
    assert again.headers["Idempotency-Replayed"] == "true"
    other = {**claim, "key": "other"}
    assert (await api.call("POST", "/claims", other, idempotency_key="one")).code == "IDEMPOTENCY_CONFLICT"
    assert (await api.call("POST", "/claims", claim, key=reader)).code == "FORBIDDEN"
    assert (await api.call("POST", "/claims", claim, idempotency_key="two")).code == "RESOURCE_EXHAUSTED"
    api.replica.exhausted = None
    assert (await api.call("POST", "/claims", claim, idempotency_key="two")).code == "CLAIM_HELD"
