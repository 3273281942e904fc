"""A booking agent with a sub-agent and hooks that undo both, for `tests/sdk_simulation/booking.py`.

It reserves a seat in a synchronous step. In parallel, it then reserves a room in a step of the handler's kind, a table
through a `once` function, and a car in the sub-agent. A reservation takes longer than a lease while the file "slow"
exists. A customer's payment fails while the file "declined-CUSTOMER" exists, and their undo while "closed-CUSTOMER"
does. Every effect is a line in the file "bookings". `booking.js` of the TypeScript tests is its twin.
"""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import runstate
from runstate.durable.engine.calls import run_blocking
from tests.generator.interpreter.modes import Tasks, Threads

SLOW_SECONDS = 35


def write(*words):
    with Path("bookings").open("a") as effects:
        print(*words, file=effects)


def reserve(name=None):
    name = name or runstate.context().key
    time.sleep(SLOW_SECONDS if Path("slow").exists() else 0.1)
    write("reserved", name)
    return name


async def areserve(name=None):
    """The request takes effect even if its caller is cancelled."""
    return await asyncio.to_thread(reserve, name)


def pay():
    if Path(f"declined-{runstate.context().run.key}").exists():
        raise runstate.NonRetryableError("the card was declined")


def release(*names):
    for name in names:
        write("released", name)


def do_nothing():
    pass


class Interpreter:
    def __init__(self, settings, transport=None):
        runstate.configure(run=settings["run"], build=settings["build"], leftovers=settings["leftovers"])
        self.build = settings["build"]
        self.is_async = settings["mode"] == "async"
        self.mode = (Tasks if self.is_async else Threads)(runstate.llm.Meter("openai"), transport=transport)
        self.pay = runstate.budget("fares", reserve="1")(pay)
        self.reserve_room = runstate.step(areserve if self.is_async else reserve, name="room")
        # Its key is the same for all customers and generations, so a result that an undo has left would be confirmed.
        once = runstate.once(areserve if self.is_async else reserve, name="table", key=lambda name: "table")

        async def areserve_table():
            return await once(runstate.context().key)

        reserve_table = areserve_table if self.is_async else lambda: once(runstate.context().key)
        self.reserve_table = runstate.step(reserve_table, name="table")  # a hook sees and waits for only steps
        self.cars = runstate.agent("cars", self.mode.adapt(self.rent_car))
        self.cars.on_failure(self.mode.adapt(self.return_car), undo=True)
        self.trips = runstate.agent("trips", self.mode.adapt(self.book_trip))
        self.trips.on_failure(self.mode.adapt(self.cancel_trip), undo=True)

    async def serve(self):
        await runstate.aserve()

    async def step(self, name, function, *args):
        """Run a synchronous step, which in an async handler outlives a cancellation in its thread."""
        step = runstate.step(function, name=name)
        return await asyncio.to_thread(step, *args) if self.is_async else step(*args)

    async def parallel(self, *branches):
        if self.is_async:
            async with asyncio.TaskGroup() as group:
                futures = [group.create_task(branch) for branch in branches]
        else:
            with ThreadPoolExecutor(len(branches)) as pool:
                futures = [pool.submit(run_blocking, branch) for branch in branches]
        return [future.result() for future in futures]

    async def rent_car(self, seat):
        return await self.step("reserve", reserve, f"{seat}/car")

    async def return_car(self, failure):
        await self.step("release", release, f"{failure.input}/car")

    async def book_trip(self, _):
        if self.build:
            await self.step(self.build, do_nothing)
        seat = await self.step("reserve", reserve)
        room, table, [car] = await self.parallel(
            self.mode.call(self.reserve_room),
            self.mode.call(self.reserve_table),
            self.mode.verb(self.cars, "gather", [seat]),
        )
        await self.mode.verb(runstate, "ask", "Book it?")
        await self.step("pay", self.pay)
        return [seat, room, table, car]

    async def cancel_trip(self, failure):
        if Path(f"closed-{failure.tags['customer']}").exists():
            raise runstate.NonRetryableError("the airline is closed")
        for step in failure.steps:
            if step.name == "reserve":  # a sub-agent that has succeeded gets no hook, so this returns the car too
                await self.step("release", release, step.key, f"{step.key}/car")
            elif step.name in ("room", "table"):
                await self.step("release", release, step.key)
