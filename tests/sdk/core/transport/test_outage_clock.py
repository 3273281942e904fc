"""The time for which the cluster counts as unreachable. The nodes are scripted, and time is virtual."""

import asyncio
from contextlib import suppress

import pytest

from runstate import RunstateError
from runstate._core.runtime import clock
from runstate._core.session.session import Session, Space
from runstate._core.transport.http import SHED_CODE, HttpClient, NoResponse, NotSent, Response
from runstate.config import Options
from tests.cluster_simulation.harness.virtual_loop import VirtualLoop

pytestmark = pytest.mark.default_timers

OK = Response(200, {}, {})
UNAVAILABLE = Response(503, {}, {"error": {"code": "UNAVAILABLE"}})
SHED = Response(429, {"Retry-After": "3"}, {"error": {"code": SHED_CODE}})


@pytest.fixture
def space():
    return Space(Session(Options(api_key="k", space_id="s", endpoints=["http://a:1", "http://b:1", "http://c:1"])))


@pytest.fixture
def run(monkeypatch):
    """Run a coroutine while the nodes have a fault, until the time `until`."""
    loop = VirtualLoop(0.0)
    monkeypatch.setattr(clock, "monotonic", loop.time)

    def run(work, fault, until):
        async def send(self, method, url, target, headers, data, within_seconds):
            if loop.now >= until:
                await asyncio.sleep(20 if target.endswith("/poll") else 0)
            elif fault == "refuse":
                raise NotSent("refused")
            elif fault == "hang":
                await asyncio.sleep(min(until - loop.now, within_seconds))
                if loop.now < until:
                    raise NoResponse("timed out")
            else:
                return fault
            return OK

        monkeypatch.setattr(HttpClient, "send", send)
        return loop.run(work)

    return run


@pytest.mark.parametrize("long_poll_seconds", [0, 30])
@pytest.mark.parametrize("fault", ["refuse", UNAVAILABLE])
def test_failed_attempts_and_their_backoff_count(space, run, fault, long_poll_seconds):
    run(space.request("GET", "/poll" if long_poll_seconds else "/x", long_poll_seconds=long_poll_seconds), fault, 9)
    assert 9 <= space.unreachable_seconds() < 12


def test_hanging_requests_count_once_and_while_they_hang(space, run):
    async def work():
        requests = asyncio.gather(space.request("GET", "/x"), space.request("GET", "/x"))
        await asyncio.sleep(2)
        assert space.unreachable_seconds() == pytest.approx(2)
        await requests
        await asyncio.sleep(60)

    run(work(), "hang", 9)
    space.session.configure(timeout=5)
    assert space.unreachable_seconds() == pytest.approx(9, abs=0.5)


@pytest.mark.parametrize(("fault", "until", "long_poll_seconds"), [("hang", 0.9, 0), ("hang", 20, 30), (SHED, 9, 0)])
def test_latency_long_polls_and_refusals_do_not_count(space, run, fault, until, long_poll_seconds):
    run(space.request("GET", "/x", long_poll_seconds=long_poll_seconds), fault, until)
    assert space.unreachable_seconds() == 0


def test_time_after_the_caller_has_given_up_does_not_count(space, run):
    async def work():
        with suppress(RunstateError, asyncio.TimeoutError):
            await asyncio.wait_for(space.request("GET", "/x"), 5)
        await asyncio.sleep(60)

    run(work(), "hang", 3600)
    assert space.unreachable_seconds() == pytest.approx(5)
