"""Check holds and keys against a reference model, mixed with every other use of quotas, pools and budgets."""

from __future__ import annotations

from decimal import Decimal
from random import Random

import pytest

from runstate_statemachine.leasing.wait_queue import WAITERS
from runstate_statemachine.primitives.holds.state import HOLDS
from runstate_statemachine.primitives.pools.state import POOLS
from runstate_statemachine.primitives.quotas.state import QUOTAS
from tests.statemachine.models.holds.actions import NAMES, Actions
from tests.statemachine.support.driver import Driver

WEIGHTS = {
    Actions.acquire_hold: 22,
    Actions.wait_for_quota: 5,
    Actions.acquire_slots: 6,
    Actions.reserve: 3,
    Actions.admit_task: 2,
    Actions.resume: 20,
    Actions.leave: 2,
    Actions.renew: 3,
    Actions.finish: 14,
    Actions.withdraw: 3,
    Actions.change_limit: 5,
    Actions.cool_down: 1,
    Actions.delete_and_create: 2,
    Actions.end_run: 2,
    Actions.purge: 3,
    Actions.pass_time: 12,
    Actions.jump: 2,
    Actions.settle: 4,
}


def start(seed: int) -> Actions:
    return Actions(Driver(reload_every=25, checked=False), Random(seed))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(25))
def test_holds_match_the_model_and_leave_nothing_behind(seed: int) -> None:
    world = start(seed)
    for action in world.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=250):
        action(world)
    for _ in range(4):  # each wait, lease and retention period begins when the previous one ends
        world.driver.advance(2 * 3_600_000)
        world.settle()
    assert not any(world.model.held.values())
    assert not [*world.rows(WAITERS).all(), *world.rows(HOLDS).all()]
    assert {record.name for table in (QUOTAS, POOLS) for record in world.rows(table).all()} == {
        *NAMES["quotas"],
        *NAMES["pools"],
    }


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_a_hold_that_needs_everything_is_not_starved_by_smaller_requests(seed: int) -> None:
    world = start(seed)
    model, world.leases_seconds = world.model, [30]

    def compete() -> None:
        """Let each client hold its resources for one round, and add new clients. No money is spent."""
        for client in list(model.clients.values()):
            world.finish(client, free=any(id_ in model.budgets for id_, _ in client.needs))
            world.resume(client)
        for _ in range(2):
            world.random.choice([world.wait_for_quota, world.acquire_slots, world.acquire_hold])()
        world.driver.advance(1_000)

    for _ in range(5):
        compete()
    limits = {id_: rate.limit for id_, rate in model.rates.items()} | model.sizes
    everything = {(id_, None): limits.get(id_, Decimal(1)) for id_ in world.ids.values()}
    large = world.acquire_hold(everything, wait_seconds=3_600)
    for _ in range(150):
        if large.received:
            break
        compete()
    assert large.received
