"""An agent that reserves a seat and fails to charge for it. Its failure hook releases the seat.

See ops/docs/failures.md.
"""

from threading import Thread

import runstate

seats: dict[str, str] = {}  # stands for the airline


@runstate.step
def reserve(flight: str) -> None:
    context = runstate.context()
    assert context is not None
    assert context.key is not None
    seats[context.key] = flight


@runstate.step
def charge(flight: str) -> None:
    raise runstate.NonRetryableError("the card was declined")


@runstate.step
def release(key: str) -> None:
    seats.pop(key, None)


@runstate.agent("bookings")
def book(flight: str) -> str:
    reserve(flight)
    charge(flight)
    return "booked"


@book.on_failure(undo=True)
def apologize(failure: runstate.Failure[str]) -> None:
    for step in failure.steps:  # newest first
        if step.name == "reserve" and step.key:
            release(step.key)
    print(f"{failure.input} {failure.state}, and {len(seats)} seats are held")
    runstate.finish()  # only to end this example


Thread(target=runstate.serve).start()
book.send("LH 400")
