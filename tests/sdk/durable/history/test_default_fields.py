"""A step still matches its record after a deploy has changed the defaults of its argument's class."""

import dataclasses

import pytest

from runstate import areceive, step
from runstate._core.values.models import without_defaults
from tests.sdk.durable.history.old_histories import OldHistory
from tests.sdk.durable.scene import STUCK

pytestmark = pytest.mark.usefixtures("replay_clock", "short_stall")


@dataclasses.dataclass
class Order:
    number: int
    currency: str = "EUR"


@dataclasses.dataclass
class WithCoupon(Order):
    coupon: str | None = None
    notes: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class InDollars(Order):
    currency: str = "USD"


def shipping(scene, order):
    @step
    async def reserve(orders) -> None:
        scene.effects.append("reserved")

    async def program():
        await reserve([order()])
        await reserve([order()])
        return await areceive("ok")

    return program


@pytest.mark.parametrize("deployed", [WithCoupon(17), InDollars(17, "EUR")], ids=["new fields", "changed default"])
def test_a_waiting_job_resumes(scene, deployed):
    assert scene.restart(shipping(scene, lambda: deployed if scene.again else Order(17)), approve=True) is True
    assert scene.effects == ["reserved", "reserved", "|"]


def test_a_new_field_with_another_value_is_another_call(scene):
    program = shipping(scene, lambda: WithCoupon(17, coupon="SPRING") if scene.again else Order(17))
    assert "DivergedError" in scene.restart(program, approve=True, **STUCK)


@pytest.mark.parametrize(("stored", "order"), [("EUR", Order(17)), ("NOK", WithCoupon(17, "NOK"))])
def test_the_steps_of_an_earlier_format_match(scene, stored, order):
    scene.start(shipping(scene, lambda: order))
    history = OldHistory(scene, 5)
    for _ in range(2):
        history.step("reserve", None, orders=[{"number": 17, "currency": stored}])
    history.store()
    scene.job.send("ok", True)
    assert (scene.finish(), scene.effects) == (True, [])


def test_a_model_loses_its_defaults_at_any_depth():
    pydantic = pytest.importorskip("pydantic")

    class Line(pydantic.BaseModel):
        item: str
        count: int = 1

    class Cart(pydantic.BaseModel):
        lines: list[Line]
        tags: list[str] = pydantic.Field(default_factory=list)

    cart = Cart(lines=[Line(item="paper", count=1), Line(item="toner", count=2)])
    assert without_defaults({"cart": cart}) == {"cart": {"lines": [{"item": "paper"}, {"item": "toner", "count": 2}]}}
