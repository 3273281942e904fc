"""The warning for LlamaIndex's context reads private attributes, so this fails when a release moves them."""

import pytest
from pydantic import BaseModel

import runstate


class Order(BaseModel):
    cart: str = "nothing"


@pytest.mark.filterwarnings("ignore:'asyncio.iscoroutinefunction' is deprecated")  # LlamaIndex calls it
@pytest.mark.parametrize("ignore", [(), ["ctx"]], ids=["plain", "ignored"])
@pytest.mark.parametrize("is_typed", [False, True], ids=["untyped", "typed"])
def test_a_step_that_writes_to_the_state_of_a_workflow_is_reported(caplog, monkeypatch, loop, is_typed, ignore):
    from workflows import Context, Workflow, step
    from workflows.events import StartEvent, StopEvent

    monkeypatch.setattr("runstate._core.runtime.reporting._reported", set())
    annotation = Context[Order] if is_typed else Context

    @runstate.step(ignore=ignore)
    async def look(ctx):
        return await ctx.store.get("cart", "nothing")

    @runstate.step(ignore=ignore)
    async def reserve(ctx, item):
        await ctx.store.set("cart", item)

    class Shop(Workflow):
        @step
        async def buy(self, ctx: annotation, event: StartEvent) -> StopEvent:
            before = await look(ctx)
            await reserve(ctx, event.item)
            return StopEvent(before)

    async def shop():
        workflow = Shop()
        ctx = Context(workflow)
        # The second run restores the state of the first.
        return [await workflow.run(ctx=ctx, item=item) for item in ("book", "pen")]

    with runstate.testing.job():
        assert loop.run_until_complete(shop()) == ["nothing", "book"]
    warnings = [each.message.split(". ")[0] for each in caplog.records if each.name == "runstate"]
    assert warnings == ["Context.store has changed while step 'reserve' ran"]
