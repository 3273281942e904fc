"""A booking agent with a sub-agent and hooks that undo both, for `tests/simulator/booking.py`.

A reservation takes longer than a lease while the file "slow" exists, and cannot be interrupted. The payment fails while
the file "down" exists. Every effect is a line in the file "bookings". `booking.js` of the TypeScript tests is its twin.
"""

import asyncio
import time
from pathlib import Path

import runstate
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


def pay(_):
    if Path("down").exists():
        raise runstate.NonRetryableError("the payment service is down")


def release(name):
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

    async def rent_car(self, seat):
        return await self.step("reserve", reserve, f"{seat}/car")

    async def return_car(self, failure):
        await self.step("release", release, f"{failure.input}/car")

    async def book_trip(self, customer):
        if self.build:
            await self.step(self.build, do_nothing)
        seat = await self.step("reserve", reserve)
        [car] = await self.mode.verb(self.cars, "gather", [seat])
        await self.mode.verb(runstate, "ask", "Book it?")
        await self.step("pay", self.pay, customer)
        return [seat, car]

    async def cancel_trip(self, failure):
        for step in failure.steps:
            if step.name == "reserve":
                await self.step("release", release, f"{step.key}/car")  # a sub-agent that has succeeded gets no hook
                await self.step("release", release, step.key)
