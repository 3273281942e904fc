"""A `once` key has the data of a framework's context, and the values that its function has captured."""

import functools
import threading
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pydantic
import pytest

import runstate
from runstate import ConfigError, Runstate
from runstate._core.identity.fingerprints import digest_captured
from runstate._core.identity.keys import work_key
from runstate._core.runtime.signals import Flag
from runstate.durable.history.upcast import Origin
from tests.sdk.durable.scene import Scene
from tests.sdk.limits.once.test_once_ignore import RunContext, live
from tests.sdk.support.workers import serving


@dataclass
class Deps:
    tenant: Any
    db: Any = None


class Session(pydantic.BaseModel):
    _tenant: str = ""


class Account:
    def __init__(self, tenant):
        self.tenant = tenant
        self.lock = threading.Lock()


def session(tenant):
    made = Session()
    made._tenant = tenant
    return made


def large(tenant):
    return {**{f"setting {n}": n for n in range(40)}, "tenant": [[[[tenant]]]]}


def counter(client, **options):
    calls = []

    def invoices(ctx: RunContext, month):
        calls.append(month)
        return len(calls)

    return client.once(invoices, **options)


# ---------------------------------------------------------------------- contexts


@pytest.mark.parametrize("deps", [str, Deps, large, session, lambda tenant: SimpleNamespace(tenant={tenant})])
def test_tenants_in_a_context_have_their_own_results(client: Runstate, deps) -> None:
    invoices = counter(client)
    assert [invoices(live(deps(tenant)), "May") for tenant in ("acme", "globex") * 2] == [1, 2, 1, 2]
    assert invoices(month="May", ctx=live(deps("acme"))) == 1


def test_forget_takes_the_data_in_place_of_the_context(client: Runstate) -> None:
    invoices = counter(client)
    assert [invoices(live(Deps(tenant)), "May") for tenant in ("acme", "globex")] == [1, 2]
    assert invoices.forget(Deps("acme"), "May")
    assert [invoices(live(Deps(tenant)), "May") for tenant in ("acme", "globex")] == [3, 2]


@pytest.mark.parametrize("deps", [Account, lambda tenant: Deps(tenant, threading.Lock())])
def test_other_objects_in_a_context_are_refused_until_the_program_decides(client: Runstate, deps) -> None:
    def results(invoices):
        return [invoices(live(deps(tenant)), "May") for tenant in ("acme", "globex") * 2]

    with pytest.raises(ConfigError, match=r"cannot cover the (Account|lock) in its context 'ctx'.*key=.*ignore="):
        results(counter(client))
    assert results(counter(client, ignore="ctx")) == [1, 1, 1, 1]
    assert results(counter(client, key=lambda ctx, month: ctx.deps.tenant)) == [1, 2, 1, 2]


def test_a_run_with_a_key_accepts_other_objects_and_keeps_the_plain_data(client: Runstate) -> None:
    invoices = counter(client)
    results = []
    for customer, user in [("acme", "ann"), ("globex", "ann"), ("acme", "bob")] * 2:
        with runstate.use(client.child("customer", key=customer)):
            results.append(invoices(live(Deps(user, threading.Lock())), "May"))
    assert results == [1, 2, 3] * 2


def test_the_run_of_a_batch_accepts_no_other_objects(client: Runstate, name: str) -> None:
    invoices = counter(client)
    bill = client.queue(name, lambda tenant: invoices(live(Account(tenant)), "May"))
    with serving(client):
        (row,) = bill.map(["acme"], name="may")
    assert "cannot cover the Account" in str(row.error)


def test_a_refusal_fails_its_job_at_once_although_a_framework_hides_it(client: Runstate, name: str) -> None:
    invoices = counter(client)
    passes = []

    async def program():
        passes.append(1)
        with pytest.raises(ConfigError):
            invoices(live(Account("acme")), "May")

    assert "once 'invoices' was refused" in Scene(client, name).run(program)
    assert passes == [1]


# ---------------------------------------------------------------------- closures


def tool_for(tenant):
    def invoices(month):
        totals = {}
        totals[month] = tenant
        return str(totals)

    return invoices


def through_a_helper(tenant):
    helper = tool_for(tenant)
    return lambda month: helper(month)


def with_a_history(tenant):
    messages = [tenant]
    return lambda month: messages.append(month) or str(messages)


@pytest.mark.parametrize(
    ("define", "hold"),
    [
        *((tool_for, hold) for hold in (str, Deps, large, session, Account, tool_for)),
        (through_a_helper, Account),
        (with_a_history, str),
        (lambda tenant: functools.partial(max, tenant), large),
        (lambda settings: settings.get, large),
    ],
)
def test_all_plain_values_that_a_function_holds_count(define, hold) -> None:
    assert digest_captured(define(hold("acme"))) == digest_captured(define(hold("acme")))
    assert digest_captured(define(hold("acme"))) != digest_captured(define(hold("globex")))


def test_the_handles_that_a_function_holds_count(client: Runstate, name: str) -> None:
    scope = client.scopes.create()
    queues = [client.queue(f"{name} {tenant}") for tenant in ("acme", "globex")]
    jobs = [queue.send("May") for queue in queues]
    refs = (scope.mailbox, scope.claim, scope.pool, scope.quota, scope.budget)
    tickets = [scope.mailbox(queue.name).submit({}, key=queue.name) for queue in queues]
    pairs = [
        [job.result for job in jobs],
        [ticket.result for ticket in tickets],
        *([tool_for(each) for each in pair] for pair in (queues, jobs, [[job] for job in jobs])),
        *([tool_for(ref(tenant)) for tenant in ("acme", "globex")] for ref in refs),
    ]
    for first, second in pairs:
        assert digest_captured(first) != digest_captured(second)
    assert digest_captured(queues[0].job(jobs[0].id).result) == digest_captured(jobs[0].result)


def test_the_records_of_the_sdk_count_without_what_changes_in_a_rerun() -> None:
    def digest(record):
        return digest_captured(tool_for(record))

    assert digest(runstate.ToolCall("pay", "acme")) != digest(runstate.ToolCall("pay", "globex"))
    assert digest(runstate.Row(0, "acme")) == digest(runstate.Row(7, "acme", reused=True))
    assert digest(runstate.Row(0, "acme")) != digest(runstate.Row(0, "globex"))
    assert digest(runstate.RunContext(runstate.RunInfo("scp_1", "default"), Flag(), attempt=2)) == ""


def test_a_closure_counts_with_a_key_but_not_with_a_name(client: Runstate) -> None:
    def results(**options):
        return [client.once(tool_for(tenant), **options)("May") for tenant in ("acme", "globex")]

    assert results() == results(key=str) == ["{'May': 'acme'}", "{'May': 'globex'}"]
    assert results(name="shared") == ["{'May': 'acme'}"] * 2


def test_a_function_that_holds_no_plain_value_keeps_its_key(client: Runstate) -> None:
    lock = threading.Lock()

    def traced(function):
        label = "the decorator's own state"
        return functools.wraps(function)(lambda *args: label and function(*args))

    @client.once
    @traced
    def price(company, currency="EUR"):
        with lock:
            return client.context().key

    assert price("acme") == work_key("price", ["acme"])


def test_a_job_that_began_with_the_earlier_keys_keeps_them(client: Runstate, name: str, monkeypatch) -> None:
    monkeypatch.setattr(Origin, "keys_once_by_arguments", True)

    @client.once
    def inner(ctx, month):
        return name and client.context().key

    @client.once
    def outer(ctx, month):
        return [client.context().key, inner(ctx, month)]

    async def program():
        return outer(live(Deps("acme", threading.Lock())), "May")

    assert Scene(client, name).run(program) == [work_key("outer", ["May"]), work_key("inner", ["May"])]
