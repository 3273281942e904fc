"""A charge is recorded exactly once, however its attempts are rejected or their responses lost."""

import logging
import re

import pytest

from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import UnavailableError
from runstate._core.runtime.loop import private_loop, run_sync
from runstate._core.session import background_retry
from runstate._core.session.session import Space
from runstate._core.work import charges
from runstate.codes import map_error
from runstate.testing import server

HOLD = pytest.mark.parametrize("options", [{}, {"on_expiry": "charge"}], ids=["reservation", "hold"])


@pytest.fixture
def faults(monkeypatch):
    """Maps a pattern of paths to an error code, "lost request" or "lost response". Only `retry` starts a retry."""
    active, send = {}, Space.request

    async def request(space, method, path, *arguments, **options):
        fault = next((fault for pattern, fault in active.items() if re.search(pattern, path)), None)
        if fault is None:
            return await send(space, method, path, *arguments, **options)
        if not fault.startswith("lost"):
            raise map_error(fault, 0, "rejected")
        if fault.startswith("lost response"):
            await send(space, method, path, *arguments, **options)
        if ", then " in fault:  # the error of the transport's own retry
            raise map_error(fault.rpartition(" ")[2], 0, "rejected")
        error = UnavailableError(fault, status=503)
        error.outcome_unknown = True
        raise error

    monkeypatch.setattr(Space, "request", request)
    monkeypatch.setattr(background_retry, "PAUSES", (3600.0, 3600.0))
    return active


def retry(faults):
    """End the faults, and make the attempt that closing the client would make."""
    faults.clear()
    run_sync(private_loop().drain(HANG_SECONDS))


def spent(rs):
    return rs.scopes.create().budget("x").status()["spent"]


def block_paid_at_shutdown(rs, before_end, **options):
    """Run a block that is charged its reservation of 1 while it runs, and then costs 5."""
    with rs.budget("x", reserve=1, limit=2, **options) as call:
        run_sync(charges.pay_unfinished({call._bill}))
        before_end()
        call.report_cost(5)


@HOLD
def test_cost_without_a_reservation_needs_no_new_work(faults, options):
    with server() as memory:
        rs = memory.client()
        block_paid_at_shutdown(rs, lambda: faults.update({"^(?!.*/charge$)": "RESOURCE_EXHAUSTED"}), **options)
        faults.clear()
        assert spent(rs) == "5.00"


@pytest.mark.parametrize("fault", ["OPERATIONS_EXHAUSTED", "RATE_LIMITED", "SPACE_SUSPENDED", "lost response"])
def test_cost_without_a_reservation_is_retried(faults, caplog, fault):
    with server() as memory:
        rs = memory.client()
        block_paid_at_shutdown(rs, lambda: faults.update({"/charge": fault}))
        assert "failed to charge 4 USD, retrying" in caplog.text
        retry(faults)
        assert spent(rs) == "5.00"


def test_settlements_of_stacked_decorators_outlast_an_overloaded_node(faults):
    with server() as memory:
        rs = memory.client()
        ask = rs.budget("x", reserve=1, limit=9, cost=int)(rs.limit("x", lambda: 3, max=9, per="day", cost=int))
        ask()
        faults["/calls/end|/settle"] = "SERVICE_RATE_LIMITED"
        ask()
        assert spent(rs) == "3.00"
        retry(faults)
        assert (spent(rs), rs.scopes.create().quota("x").status()["consumed"]) == ("6.00", 6)


@HOLD
@pytest.mark.parametrize("fault", ["lost request", "lost response"])
def test_retry_hours_after_a_purge_charges_once(faults, options, fault):
    with server() as memory:
        rs = memory.client()
        run = rs.run_id()
        with rs.budget("x", reserve=1, limit=9, **options) as call:
            call.report_cost(3)
            faults["/settle"] = fault
        rs.stop()
        memory.advance("2h")
        purge = run_sync(rs._space.request("POST", "/purges", {"scopeId": run})).body["id"]
        eventually(
            lambda: run_sync(rs._space.request("GET", f"/purges/{purge}")).body["purged"],
            what="the run is purged",
        )
        retry(faults)
        assert spent(rs) == "3.00"


def test_hold_whose_reservation_is_gone_is_charged(faults):
    with server() as memory:
        rs = memory.client()
        with rs.budget("x", reserve=1, limit=9, on_expiry="charge") as call:
            call.report_cost(3)
            memory.advance(60)
            faults["/settle"] = "NOT_FOUND"
        assert spent(rs) == "3.00"


@HOLD
@pytest.mark.parametrize("fault", ["UNAUTHENTICATED", "lost request"])
def test_unrecorded_charge_prints_its_amount_without_logging(faults, capsys, monkeypatch, options, fault):
    monkeypatch.setattr(logging.getLogger("runstate"), "propagate", False)
    with server() as memory:
        with memory.client().budget("x", reserve=1, limit=9, **options) as call:
            call.report_cost("0.1234")
            faults["/settle"] = fault
        assert re.fullmatch(r"runstate: .*failed to .*charge 0\.1234 .*\n", capsys.readouterr().err)
        retry(faults)


def test_permanent_rejection_is_logged_and_not_retried(faults, caplog):
    with server() as memory:
        rs = memory.client()
        with rs.budget("x", reserve=1, limit=9):
            faults["/settle"] = "UNAUTHENTICATED"
        retry(faults)
        assert (spent(rs), caplog.messages) == ("0.00", ["budget 'x': failed to charge 1 USD: rejected"])


@HOLD
@pytest.mark.parametrize("reported", [True, False], ids=["doubt reported", "retried by the transport"])
def test_retry_after_a_transient_reservation_is_deleted_charges_once(faults, advance_client, options, reported):
    with server() as memory:
        rs = memory.client()
        with rs.budget("x", reserve=1, limit=9, **options) as call:
            call.report_cost(3)
            faults["/settle"] = "lost response" if reported else "lost response, then RATE_LIMITED"
        memory.advance("2h")
        advance_client(7200)
        retry(faults)
        assert spent(rs) == "3.00"


@HOLD
def test_retry_in_doubt_after_a_day_warns_that_it_may_charge_twice(faults, advance_client, caplog, options):
    with server() as memory:
        rs = memory.client()
        with rs.budget("x", reserve=1, limit=9, **options) as call:
            call.report_cost(3)
            faults["/settle"] = "lost response"
        memory.advance("25h")
        advance_client(25 * 3600)
        retry(faults)
        assert "a cost of 3 may be counted twice" in caplog.text


@HOLD
@pytest.mark.parametrize(("seconds", "cost", "transient"), [(0, 1, True), (0, 0, True), (3600, 1, False)])
def test_only_recent_reservations_are_transient(monkeypatch, advance_client, options, seconds, cost, transient):
    bodies, send = [], Space.request

    def request(space, method, path, body=None, **more):
        if path.endswith(("/settle", "/void")):
            bodies.append(body)
        return send(space, method, path, body, **more)

    monkeypatch.setattr(Space, "request", request)
    with server() as memory, memory.client().budget("x", reserve=1, limit=9, **options) as call:
        call.report_cost(cost)
        advance_client(seconds)
    assert ["transient" in body for body in bodies] == [transient]
