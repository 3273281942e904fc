"""After `configure`, existing leases are renewed and released with their original settings."""

from collections.abc import Iterator
from typing import Any

import pytest

from chaos.harness.cluster import Space
from runstate import Runstate
from runstate.testing import Server, server
from tests.clients.lookups import row
from tests.sdk.support.settings import options, space_of


@pytest.fixture(scope="module")
def other_space() -> Iterator[Space]:
    with server() as other:
        yield space_of(other)


@pytest.fixture
def client(shared_space: Space) -> Iterator[Runstate]:
    with Runstate(**options(shared_space)) as made:
        yield made


@pytest.fixture
def witness(shared_space: Space) -> Iterator[Runstate]:
    """A second client that is not reconfigured."""
    with Runstate(**options(shared_space)) as made:
        yield made


def test_leases_are_renewed_and_released_in_their_original_space(
    memory_server: Server, client: Runstate, witness: Runstate, other_space: Space
) -> None:
    client.mailboxes.ensure("moving")
    client.budgets.ensure("moving", currency="usd", scale=2, limit=10)
    run = client.scopes.create()
    ticket = run.mailbox("moving").submit(1, key="k")
    delivery = run.mailbox("moving").receive(lease_seconds=60)
    assert delivery is not None
    reservation = run.budget("moving").reserve(amount=3)
    with run.claim("k").acquire(lease_seconds=60) as lease, delivery:
        client.configure(**options(other_space))
        for _ in range(2):  # each step triggers a renewal
            memory_server.advance(40)
        assert not lease.is_lost
        assert not delivery.is_lost
        reservation.settle(amount=2, usage_key="work")
    assert witness.scope(run.id).task(ticket.id).result()["state"] == "SUCCEEDED"
    assert witness.scope(run.id).claim("k").try_acquire()["kind"] == "acquired"


def test_verb_result_is_stored_in_its_original_space(
    client: Runstate, witness: Runstate, shared_space: Space, other_space: Space
) -> None:
    ran: list[str] = []

    @client.once(name="work")
    @client.budget("moving calls", reserve=2, cost=lambda result: 1, limit=10)
    def work(who: str) -> Any:
        ran.append(who)
        client.configure(**options(other_space))
        return who

    assert work("a") == "a"
    assert witness.once(lambda who: ran.append(who), name="work")("a") == "a"
    assert ran == ["a"]
    budget = row(shared_space, shared_space.cluster.nodes[0], "budgets", "moving calls")
    assert (budget["spentMinor"], budget["reservedMinor"]) == ("100", "0")
