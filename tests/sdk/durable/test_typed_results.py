"""A step's result has its types in the first run and in a replay, and readers see plain JSON."""

from datetime import date

import pytest

from runstate import areceive, step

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
