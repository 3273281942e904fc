"""Utilization metrics: names appear only with a metrics key, and the output is bounded."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from hashlib import sha256

import pytest

from runstate_api.app import HttpServer
from runstate_api.auth.credentials import Credentials
from runstate_api.metrics import state_machine, utilization
from tests.api.metrics.test_endpoint import values
from tests.api.support.server import OPERATOR_KEY, Api, served

KEY = "the-key-of-prometheus"
NASTY = 'a "name" \\ of\nthree\u2028lines\r\x1b\ufffd😀'


@asynccontextmanager
async def naming(api: Api) -> AsyncIterator[None]:
    """Send calls to a second server on the same replica, whose metrics include names."""
    listening = socket.create_server(("127.0.0.1", 0))
    server = HttpServer(
        api.replica, Credentials(*(frozenset({sha256(key.encode()).digest()}) for key in (OPERATOR_KEY, KEY)))
    )
    await server.listen(listening, "", 0)
    url, api.url = api.url, f"http://127.0.0.1:{listening.getsockname()[1]}"
    try:
        yield
    finally:
        api.url = url
        await server.stop(0.0)


async def told(api: Api, key: str | None = None) -> dict[str, dict[tuple[str, ...], float]]:
    """Return the samples by metric and label values, without the space ID."""
    reply = await api.request("GET", "/metrics", key=key)
    assert reply.status == 200
    found: dict[str, dict[tuple[str, ...], float]] = {}
    for (name, labels), value in values(reply.content.decode()).items():
        found.setdefault(name, {})[tuple(value for label, value in labels if label != "space_id")] = value
    return found


@served
async def test_names_are_omitted_without_a_metrics_key(api: Api) -> None:
    for name in ("secret-a", "secret-b"):
        await api.call("POST", "/mailboxes", {"name": name})
        await api.call("POST", "/permits", {"name": name, "units": 3})
        await api.call("POST", "/budgets", {"name": name, "currency": "EUR", "scale": 0, "limitMinor": "5"})
    text = (await api.request("GET", "/metrics")).content.decode()
    assert "secret" not in text
    assert "default" not in text
    assert api.space not in text
    found = await told(api)
    assert found["runstate_pool_units"] == {("", ""): 6}
    assert found["runstate_budget_used_ratio"] == {("", ""): 0}
    assert found["runstate_budget_keys_at_cap"] == {("", ""): 0}
    assert "runstate_budget_left" not in found
    assert found["runstate_events_total"]["", "permit.created"] == 2


@served
async def test_names_are_escaped_and_require_the_metrics_key(api: Api) -> None:
    await api.call("POST", "/permits", {"name": NASTY, "units": 3})
    await api.call("POST", "/budgets", {"name": "tokens", "currency": "EUR", "scale": 2, "limitMinor": "1234"})
    async with naming(api):
        for key in (None, "another-key", api.key):
            assert (await api.request("GET", "/metrics", key=key)).code == "UNAUTHENTICATED"
        await api.call("POST", "/permits", {"name": "later", "units": 4})
        found = await told(api, KEY)
    escaped = 'a "name" \\ of\nthree\ufffd2028lines\ufffd000d\ufffd001b\ufffdfffd😀'
    assert found["runstate_pool_units"] == {(escaped, "default"): 3, ("later", "default"): 4}
    assert found["runstate_budget_left"] == {("tokens", "EUR", "default"): 12.34}
    assert found["runstate_events_total"]["default", "permit.created"] == 1  # counted since that server started


@served
async def test_busiest_resources_are_named_and_the_rest_summed(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(utilization, "NAMED_MAX", 2)
    monkeypatch.setattr(state_machine, "SPACES_MAX", 1)
    run = await api.run()
    for number in range(5):
        pool = (await api.call("POST", "/permits", {"name": f"p{number}", "units": 10}))["id"]
        who = {"scopeId": run, "holder": "h", "holderSession": "s"}
        assert (await api.call("POST", f"/permits/{pool}/acquire", {**who, "units": number + 1})).status == 201
    async with naming(api):
        spaces = {api.space: api.key}
        for name in ("second", "third"):
            space = await api.make_space(name)
            spaces[space] = await api.make_key(space=space)
        for space, key in spaces.items():
            await api.request("POST", f"/v1/spaces/{space}/scopes", {}, key=key)
        found = await told(api, KEY)
    assert found["runstate_pool_units_used"] == {("p4", "default"): 5, ("p3", "default"): 4, ("", ""): 1 + 2 + 3}
    created = {labels: number for labels, number in found["runstate_events_total"].items() if "scope.created" in labels}
    assert created == {("default", "scope.created"): 1, ("", "scope.created"): 2}


@served
async def test_a_large_quota_or_pool_does_not_hide_a_full_one(api: Api) -> None:
    who = {"scopeId": await api.run(), "holder": "h"}
    for name, units in (("rpm", 500), ("tpm", 200_000)):
        quota = await api.call("POST", "/allowances", {"name": name, "unitsLimit": units, "windowSeconds": 86_400})
        await api.call("POST", f"/allowances/{quota['id']}/consume", {**who, "units": 500})
        pool = await api.call("POST", "/permits", {"name": name, "units": units // 500})
        await api.call("POST", f"/permits/{pool['id']}/acquire", {**who, "holderSession": "s"})
    found = await told(api)
    assert found["runstate_quota_used_ratio"] == found["runstate_pool_used_ratio"] == {("", ""): 1}


@served
async def test_a_split_budget_reports_its_total_and_never_names_a_customer(api: Api) -> None:
    terms = {"name": "customers", "currency": "USD", "scale": 2, "limitMinor": "10000", "byTag": "customer"}
    budget = (await api.call("POST", "/budgets", terms))["id"]
    for customer, amount in (("acme", "10000"), ("globex", "250")):
        run = (await api.call("POST", "/scopes", {"tags": {"customer": customer}}))["id"]
        held = await api.call("POST", f"/budgets/{budget}/reserve", {"scopeId": run, "holder": "h", "amountMinor": "1"})
        settlement = {"reservationId": held["reservationId"], "workKey": customer, "amountMinor": amount, "final": True}
        assert (await api.call("POST", f"/budgets/{budget}/settle", settlement)).status == 200
    anonymous = await told(api)
    async with naming(api):
        named = await told(api, KEY)
    assert anonymous["runstate_budget_keys_at_cap"] == {("", ""): 1}
    assert "runstate_budget_spent" not in anonymous
    assert named["runstate_budget_spent"] == {("customers", "USD", "default"): 102.5}
    assert not {"runstate_budget_left", "runstate_budget_used_ratio"} & {*anonymous, *named}
    assert "acme" not in str([anonymous, named])


@served
async def test_scan_is_bounded_and_counts_omitted_objects(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(utilization, "OBJECTS_MAX", 4)
    for number in range(6):
        await api.call("POST", "/mailboxes", {"name": f"q{number}"})
    found = await told(api)
    assert found["runstate_levels_left_out"] == {(): 4}  # the space and its organization count as well


@served
async def test_application_events_share_one_label(api):
    run = (await api.call("POST", "/scopes", {}))["id"]
    for type_ in ("page-1", "page-2"):
        await api.call("POST", "/events", {"scopeId": run, "type": type_})
    assert (await told(api))["runstate_events_total"]["", "application"] == 2


@served
async def test_only_the_leader_reports_utilization_and_counts_events(api: Api) -> None:
    await api.run("first")
    api.replica.metrics.is_leader = 0
    await api.run("second")
    found = await told(api)
    assert "runstate_queue_ready" not in found
    assert "runstate_space_records" not in found
    assert found["runstate_events_total"]["", "scope.created"] == 1
    api.replica.metrics.is_leader = 1
    assert "runstate_space_records" in await told(api)


@served
async def test_reports_plan_usage_per_organization(api: Api) -> None:
    made = await api.operate("POST", "/organizations", {"name": "acme", "plan": {"operationsPerMonth": 4}})
    api.space = (await api.operate("POST", "/spaces", {"name": "s", "organizationId": made["id"]}))["id"]
    api.key = await api.make_key()
    run = await api.run()
    await api.call("POST", "/claims", {"key": "k", "scopeId": run, "holder": "h", "holderSession": "s"})
    assert "acme" not in (await api.request("GET", "/metrics")).content.decode()
    async with naming(api):
        found = await told(api, KEY)
    names = ("operations", "operations_used_ratio", "agents")
    assert [found[f"runstate_organization_{name}"]["acme", made["id"]] for name in names] == [2, 0.5, 1]


@served
async def test_declined_jobs_are_counted_by_the_build_that_can_finish_them(api: Api) -> None:
    run = await api.call("PUT", "/runs/support", {})
    queue = await api.call("POST", "/mailboxes", {"name": "refunds"})
    where = {"scopeId": run["id"], "mailboxId": queue["id"]}
    await api.call("POST", "/tasks", {**where, "taskKey": "A-1"})
    work = await api.call("POST", "/tasks/admit", {**where, "holder": "ann", "holderSession": "s", "historyFormat": 1})
    path = f"/messages/{work['messageId']}"
    records = [{"number": 1, "kind": "step", "body": ""}]
    await api.call("POST", f"{path}/steps", {"token": work["token"], "format": 1, "records": records})
    decline = {"build": "new", "recordedBy": ["3f2a"]}
    await api.call("POST", f"{path}/nack", {"token": work["token"], "retry": False, "decline": decline})
    assert (await told(api))["runstate_queue_declined"] == {("", "", ""): 1}
    async with naming(api):
        assert (await told(api, KEY))["runstate_queue_declined"] == {("3f2a", "refunds", "default"): 1, ("", "", ""): 0}
