"""A step's result has its types in the first run and in a replay, and readers see plain JSON."""

from datetime import date

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, areceive, step
from tests.sdk.durable.history.old_histories import OldHistory
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("replay_clock", "short_stall")

DISCOUNTS = {17: (30, date(2026, 3, 1))}


@step
async def load_discounts() -> dict:
    return DISCOUNTS


def test_a_replay_restores_the_types(scene):
    async def program():
        scene.effects.append(await load_discounts())
        return await areceive("ok")

    assert scene.restart(program, approve=True, keep_history="1d") is True
    assert scene.effects == [DISCOUNTS, "|", DISCOUNTS]
    assert scene.job.steps(content=True)[0].content.result == {"17": [30, "2026-03-01"]}


def test_an_old_record_returns_its_json_and_its_job_may_send_a_lossy_input(scene):
    @scene.client.queue(f"{scene.name}-prices")
    async def prices(discounts: dict) -> None: ...

    async def program():
        scene.effects.append(await load_discounts())
        with pytest.warns(UserWarning, match="the key 17"):
            await prices.asend({17: 30})

    scene.start(program)
    history = OldHistory(scene, 5)
    history.step("load_discounts", {"17": 30})
    history.store()
    scene.finish()
    assert (scene.job.status().state, scene.effects) == ("succeeded", [{"17": 30}])


def test_a_job_without_a_history_refuses_a_lossy_input(client, name):
    @client.queue(f"{name}-prices")
    def prices(discounts: dict) -> None: ...

    @client.queue(name)
    def lead(_) -> None:
        with pytest.raises(ConfigError, match="the key 17"):
            prices.send({17: 30})

    with serving(client):
        assert lead.send(None).result(timeout=HANG_SECONDS) is None
