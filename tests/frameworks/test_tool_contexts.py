"""A replay restores what the tools of real frameworks have written. For LlamaIndex, it uses private attributes."""

import asyncio
import dataclasses

import pytest
from pydantic import BaseModel

import runstate


@dataclasses.dataclass
class Seat:
    number: str


@dataclasses.dataclass
class Booking:
    seats: list[Seat] = dataclasses.field(default_factory=list)


class Order(BaseModel):
    cart: list[str] = []


@pytest.fixture
def run_twice(loop):
    """Return a function that gives what a program has returned in the first run and in a replay."""

    async def run(program):
        seen = []

        async def handle(_):
            seen.append(await program())
            if len(seen) == 1:
                raise runstate.RetryLater(0)

        queue = runstate.agent("bookings", handle, attempts=1)
        stop = asyncio.Event()
        worker = asyncio.ensure_future(runstate.aserve(queues=[queue], signal=stop))
        try:
            await (await queue.asend("book")).aresult(60)
        finally:
            stop.set()
            await worker
        return seen

    return lambda program: loop.run_until_complete(run(program))


def test_parallel_tools_of_pydantic_ai_write_to_deps_and_usage(run_twice):
    from pydantic_ai import Agent, RunContext
    from pydantic_ai.models.test import TestModel

    agent = Agent(TestModel(), deps_type=Booking)
    held = []

    @agent.tool
    @runstate.step
    def hold_window(ctx: RunContext[Booking]) -> None:
        held.append("12A")
        ctx.deps.seats.append(Seat("12A"))

    @agent.tool
    @runstate.step
    async def hold_aisle(ctx: RunContext[Booking]) -> None:
        held.append("12C")
        await Agent(TestModel()).run("Which seat?", usage=ctx.usage)
        ctx.deps.seats.append(Seat("12C"))

    async def book():
        result = await agent.run("Two seats.", deps=(booking := Booking()))
        return booking, result.usage.requests, result.usage.tool_calls

    first, replayed = run_twice(book)
    assert (replayed, len(first[0].seats), first[1:], sorted(held)) == (first, 2, (3, 2), ["12A", "12C"])


@pytest.mark.filterwarnings("ignore:'asyncio.iscoroutinefunction' is deprecated")  # LlamaIndex calls it
@pytest.mark.parametrize("is_typed", [False, True], ids=["untyped", "typed"])
def test_a_step_writes_to_the_state_of_a_workflow(run_twice, is_typed):
    from workflows import Context, Workflow, step
    from workflows.events import StartEvent, StopEvent

    annotation = Context[Order] if is_typed else Context

    @runstate.step
    async def reserve(ctx, item):
        await ctx.store.set("cart", [*await ctx.store.get("cart", []), item])

    class Shop(Workflow):
        @step
        async def buy(self, ctx: annotation, event: StartEvent) -> StopEvent:
            await reserve(ctx, event.item)
            return StopEvent(await ctx.store.get("cart"))

    async def shop():
        workflow = Shop()
        ctx = Context(workflow)
        # The second run restores the state of the first.
        return [await workflow.run(ctx=ctx, item=item) for item in ("book", "pen")]

    assert run_twice(shop) == [[["book"], ["book", "pen"]]] * 2
