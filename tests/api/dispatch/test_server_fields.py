"""Server-generated fields: key secrets, member incarnations and cron times."""

from __future__ import annotations

import asyncio
from hashlib import sha256
from typing import Any

import msgspec
import pytest

from runstate_cluster.replica.schedulers import cron
from runstate_statemachine.tenancy.api_keys import BY_HASH, KEYS
from tests.api.support.server import Api, served


@served
async def test_secret_is_only_in_the_first_response(api: Api) -> None:
    body = {"name": "n", "permissions": ["work", "read"]}
    first = await api.operate("POST", f"/spaces/{api.space}/keys", body, idempotency_key="a")
    secret = first["key"]
    assert (first.status, first["permissions"]) == (201, ["read", "work"])
    assert (await api.call("GET", "/scopes", key=secret)).status == 200
    again = await api.operate("POST", f"/spaces/{api.space}/keys", body, idempotency_key="a")
    assert again.headers["Idempotency-Replayed"] == "true"
    assert again.body == {name: value for name, value in first.body.items() if name != "key"}
    listed = await api.operate("GET", f"/spaces/{api.space}/keys")
    assert secret.encode() not in listed.content


@served
async def test_only_the_hash_enters_the_log(api: Api) -> None:
    secret = await api.make_key()
    found = api.replica.machine.store.rows(KEYS).find(BY_HASH, sha256(secret.encode()).digest())
    assert found is not None
    kept = [data for rows in api.replica.machine.store.dump().values() for pair in rows.items() for data in pair]
    kept += [operation for entry in api.replica.entries for operation in entry]
    assert not [data for data in kept if secret.encode() in data]


@served
async def test_an_admin_key_makes_keys_of_its_space(api: Api) -> None:
    admin = await api.make_key("admin")
    made = await api.call("POST", "/keys", {"permissions": ["read"]}, key=admin)
    assert (made.status, made["spaceId"]) == (201, api.space)
    assert (await api.request("GET", "/v1/whoami", key=made["key"]))["permissions"] == ["read"]
    assert (await api.call("POST", "/keys", {}, key=api.key)).code == "FORBIDDEN"
    assert (await api.call("POST", "/keys", {"hash": "AAAA"}, key=admin)).error["message"] == "hash: unknown field"


@served
async def test_the_incarnation_is_that_of_the_connected_node(api: Api) -> None:
    reply = await api.operate("POST", "/cluster/nodes/n1/admit")
    assert (reply.status, reply["incarnation"]) == (200, "7")
    assert (await api.operate("POST", "/cluster/nodes/n2/admit")).code == "UNAVAILABLE"
    assert (await api.operate("POST", "/cluster/nodes/n9/admit")).code == "NOT_FOUND"
    assert (await api.operate("POST", "/cluster/nodes/n1/admit", {"incarnation": 9})).code == "VALIDATION_FAILED"


# ---------------------------------------------------------------------- cron expressions


@served
async def test_node_computes_the_first_cron_time(api: Api) -> None:
    run = await api.run()
    body = {"scopeId": run, "cron": "30 2 * * *", "timeZone": "Europe/Berlin"}
    made = await api.call("POST", "/timers", body)
    assert (made.status, made["fireAt"], made["missed"]) == (201, "2026-01-01T01:30:00.000Z", "SKIP")
    named = await api.call("PUT", "/timers/by-name/nightly", {**body, "timeZone": None, "missed": "CATCH_UP"})
    assert (named.status, named["fireAt"], named["timeZone"]) == (201, "2026-01-01T02:30:00.000Z", "UTC")
    written = len(api.replica.entries)
    again = await api.call(
        "PUT", "/timers/by-name/nightly", {"scopeId": run, "cron": "30 2 * * *", "missed": "CATCH_UP"}
    )
    assert (again.status, again["id"]) == (200, named["id"])
    assert len(api.replica.entries) == written
    # Cron timers also work in a batch, and a plain timer gets no computed first time.
    operations = [
        {"method": "POST", "path": "/timers", "body": body},
        {"method": "POST", "path": "/timers", "body": {"scopeId": run, "everySeconds": 60}},
        {"method": "POST", "path": "/timers", "body": {"scopeId": run, "cron": "61 * * * *"}},
    ]
    results = (await api.call("POST", "/batch", {"operations": operations}))["results"]
    assert [result["status"] for result in results] == [201, 201, 400]


@pytest.mark.parametrize(("typed", "stored"), [("@daily", "0 0 * * *"), ("0 9 * * SAT-SUN", "0 9 * * SAT-7")])
@served
async def test_the_log_has_only_cron_expressions_that_an_older_leader_reads(api: Api, typed: str, stored: str) -> None:
    timer = {"scopeId": await api.run(), "cron": typed}
    queue = await api.call("PUT", "/mailboxes/by-name/q", {})
    schedule = timer | {"mailboxId": queue["id"], "name": "n", "input": {"cron": typed}}
    assert (await api.call("POST", "/timers", timer))["cron"] == stored
    for request in (("PUT", "/timers/by-name/t", timer), ("POST", "/schedules", schedule)):
        made = await api.call(*request)
        written = len(api.replica.entries)
        again = await api.call(*request)
        assert (made["cron"], again["id"], len(api.replica.entries)) == (stored, made["id"], written)


@served
async def test_a_cron_schedule_takes_an_input_that_python_cannot_decode(api: Api) -> None:
    queue = await api.call("PUT", "/mailboxes/by-name/q", {})
    body = {"scopeId": await api.run(), "mailboxId": queue["id"], "name": "n", "cron": "@daily"}
    made = await api.call("POST", "/schedules", msgspec.json.encode(body | {"input": msgspec.Raw(b"9" * 5_000)}))
    assert made.status == 201


@served
async def test_first_cron_time_is_after_the_current_cluster_time(api: Api) -> None:
    """The time of the last log entry may be far in the past."""
    run = await api.run()
    api.replica.machine.read_wall_ms = lambda: api.replica.clocks.wall_ms + 3_600_000
    made = await api.call("POST", "/timers", {"scopeId": run, "cron": "*/30 * * * *"})
    assert made["fireAt"] == "2026-01-01T01:30:00.000Z"


@served
async def test_invalid_schedule_is_rejected_before_the_log(api: Api) -> None:
    run = await api.run()
    written = len(api.replica.entries)
    for body, message in (
        ({"cron": "61 * * * *"}, "cron: invalid expression: bad minute"),
        ({"cron": "* * *"}, "cron: must have 5 fields: minute, hour, day of month, month and day of week"),
        ({"cron": "0 0 30 2 *"}, "cron: invalid expression: bad day-of-month"),
        (
            {"cron": "* * * * *", "timeZone": "Mars/Olympus"},
            "timeZone: must be a name of the IANA time zone database, such as Europe/Berlin",
        ),
        ({"cron": "x" * 257}, "cron: must be a string of 1 to 256 characters"),
        ({"cron": 5}, "cron: must be a string of 1 to 256 characters"),
        ({"everySeconds": 0}, "everySeconds: must be an integer from 1 to 315360000"),
        ({"cron": "* * * * *", "missed": "NEVER"}, "missed: must be one of CATCH_UP, SKIP"),
        ({"cron": "* * * * *", "firstMs": 1}, "firstMs: unknown field"),
    ):
        for method, path in (("POST", "/timers"), ("PUT", "/timers/by-name/n")):
            reply = await api.call(method, path, {"scopeId": run, **body})
            assert (reply.code, reply.error["message"]) == ("VALIDATION_FAILED", message)
    assert len(api.replica.entries) == written


@served
async def test_authorization_precedes_cron_validation(api: Api) -> None:
    run = await api.run()
    reader = await api.make_key("read")
    body = {"scopeId": run, "cron": "61 * * * *"}
    assert (await api.call("POST", "/timers", body, key=reader)).code == "FORBIDDEN"
    assert (await api.call("POST", "/timers", body, key="rsk_unknown")).code == "UNAUTHENTICATED"


@served
async def test_retry_creates_no_second_timer(api: Api) -> None:
    run = await api.run()
    body = {"scopeId": run, "cron": "* * * * *"}
    first = await api.call("POST", "/timers", body, idempotency_key="k")
    api.replica.clocks.wall_ms += 120_000
    again = await api.call("POST", "/timers", body, idempotency_key="k")
    assert (again.headers["Idempotency-Replayed"], again.body) == ("true", first.body)


@served
async def test_slow_cron_expressions_yield_to_the_event_loop(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each expression is slow to evaluate, so other work must run in between."""
    run = await api.run()
    passes = 0
    read_at: list[int] = []

    async def others() -> None:
        nonlocal passes
        while True:
            passes += 1
            await asyncio.sleep(0)

    original = cron.next_ms

    def next_ms(*line: Any) -> int | None:
        read_at.append(passes)
        return original(*line)

    monkeypatch.setattr(cron, "next_ms", next_ms)
    going = asyncio.create_task(others())
    lines = [f"{minute} {hour} */20 * 1L" for minute in range(4) for hour in range(2)]
    lines += [f"{minute} 0 29 2 *" for minute in range(8)]
    operations = [{"method": "POST", "path": "/timers", "body": {"scopeId": run, "cron": line}} for line in lines]
    results = (await api.call("POST", "/batch", {"operations": operations}))["results"]
    going.cancel()
    assert [result["status"] for result in results] == [400] * 8 + [201] * 8
    assert {result["body"]["error"]["message"] for result in results[:8]} == {
        "cron: does not fire within the next fifty years"
    }
    assert len(read_at) >= len(lines) + 8
    assert read_at == sorted(set(read_at)), "two of them in one pass of the loop"
