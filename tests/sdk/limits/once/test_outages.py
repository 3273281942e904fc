"""Results and waiters of `once` keys during an outage that is longer than the client's timeout."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import UnavailableError
from runstate._core.session import lease_renewer, retry
from runstate._core.session.session import Space


@pytest.fixture
def outage(monkeypatch):
    """Return a dict from paths to lists of faults. A request takes the next one, awaits `fault(send)` and fails."""
    request, faults = Space.request, {}

    async def failing(space, method, path, *args, **options):
        if not faults.get(path):
            return await request(space, method, path, *args, **options)
        await faults[path].pop(0)(lambda: request(space, method, path, *args, **options))
        raise UnavailableError("no response", status=503)

    monkeypatch.setattr(Space, "request", failing)
    monkeypatch.setattr(lease_renewer, "FINISH_PAUSES", (0.001, 0.001))
    monkeypatch.setattr(retry, "WAIT_PAUSES", (0.001, 0.001))
    return faults


async def unsent(send):
    pass


@pytest.mark.parametrize("stacked", [False, True])
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_result_is_recorded_after_an_outage(client, name, outage, kind, stacked):
    ran = []

    def report(topic):
        ran.append(topic)
        return "paid for"

    async def areport(topic):
        return report(topic)

    function = report if kind == "sync" else areport
    function = client.once(client.slots(name, function, max=1) if stacked else function, name=name)
    outage.update({"/calls/end": [unsent] * stacked, "/once/complete": [unsent] * 2})
    results = [function("tides") if kind == "sync" else asyncio.run(function("tides")) for _ in range(2)]
    assert (results, ran) == (["paid for"] * 2, ["tides"])
    assert not outage["/once/complete"]


def test_lease_is_renewed_while_the_result_is_retried(client, memory_server, outage):
    async def slow(send):
        await asyncio.to_thread(memory_server.advance, 240)  # also renews all leases that are renewed automatically

    outage["/once/complete"] = [slow] * 3
    assert client.once(lambda: "paid for", name="report", lease="10m")() == "paid for"


def test_renewal_that_is_rejected_after_a_lost_response_is_no_loss(client, outage, caplog):
    async def applied(send):
        await send()
        await client._space.leases.renew_all()

    outage["/once/complete"] = [applied]
    assert client.once(lambda: "paid for", name="report")() == "paid for"
    assert "was lost" not in caplog.text


def test_waiter_survives_an_outage(client, outage):
    started = threading.Event()

    def fail_first():
        if started.is_set():
            return "second attempt"
        started.set()
        eventually(lambda: not outage["/once"], what="the second caller waits")
        outage["/once/acquire"] = [unsent]
        raise LookupError

    report = client.once(fail_first)
    outage["/once"] = [unsent] * 2
    with ThreadPoolExecutor() as pool:
        first = pool.submit(report)
        assert started.wait(HANG_SECONDS)
        assert report() == "second attempt"
        assert isinstance(first.exception(), LookupError)
    assert not outage["/once/acquire"]
