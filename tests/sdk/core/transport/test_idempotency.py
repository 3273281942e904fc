"""The SDK acknowledges responses, so the cluster stores few of them however many calls a client makes."""

import asyncio

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate import Runstate
from runstate._core.transport import writes
from runstate_api.testing.server import MemoryServer
from runstate_statemachine.idempotency.state import RESPONSES

CALLS = 30
BATCH_KEYS = 8


def claim(rs, number):
    rs.scopes.join("run").claim("report").acquire().release()


def delivery(rs, number):
    rs.mailboxes.ensure("pages")
    mailbox = rs.scopes.join("run").mailbox("pages")
    mailbox.send("x" * 60_000)
    mailbox.receive().complete()


def decorators(rs, number):
    @rs.once
    @rs.limit("api", max=1000, per="minute")
    @rs.slots("gpu", max=1)
    @rs.budget("llm", reserve=0.01, limit=50)
    def ask(number):
        return number

    assert ask(number) == number


def run(work):
    def client(server):
        with Runstate(api_key=server.api_key, space_id=server.space_id, endpoints=server.url) as rs:
            for number in range(CALLS):
                work(rs, number)
            stored = server.replica.machine.store.rows(RESPONSES)
            eventually(
                lambda: len(stored) < BATCH_KEYS,
                within_seconds=BEFORE_EXPIRY_SECONDS,
                what=lambda: f"{len(stored)} are stored",
            )

    async def main():
        server = MemoryServer()
        await server.start()
        try:
            await asyncio.to_thread(client, server)
        finally:
            await server.stop()

    asyncio.run(main())


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch):
    monkeypatch.setattr(writes, "BATCH_KEYS", BATCH_KEYS)


@pytest.mark.slow
@pytest.mark.parametrize("work", [claim, delivery, decorators])
def test_less_than_one_batch_of_responses_stays_stored(work):
    run(work)
