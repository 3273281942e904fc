"""0.3.0: print the charges for calls that succeed, fail, overrun, report no cost or exceed the budget."""

import asyncio
import json

import runstate

NAME = "größe/1 %"
SIZES = {"limit": "1.00", "currency": "usd"}
seen = {}


def ends(what: str, action: object, *arguments: object) -> None:
    try:
        seen[what] = action(*arguments)
    except (runstate.RunstateError, ValueError) as error:
        seen[what] = type(error).__name__ if type(error).__name__ != "RunstateError" else error.code


@runstate.budget(NAME, reserve="0.20", cost=lambda result: result, **SIZES)
def costs(amount: str) -> str:
    return amount


@runstate.budget(NAME, reserve=0.1 + 0.2)
def fails() -> None:
    raise ValueError("it did not work")


@runstate.budget(NAME, reserve="0.05", cost=lambda result: result["absent"])
def tells_no_cost() -> dict:
    return {}


@runstate.budget(NAME, reserve="0.10")
async def costs_what_it_reserves() -> str:
    return "done"


@runstate.budget(NAME, reserve="0.20", limit="2.00")
def differing() -> None:
    pass


@runstate.budget("never declared", reserve="0.20")
def unknown() -> None:
    pass


@runstate.budget(NAME, reserve="0.60")
def too_much() -> None:
    pass


ends("unknown", unknown)
ends("less", costs, "0.15")  # 0.15 in all
ends("nothing", costs, "0")
ends("more", costs, "0.25")  # 0.40
ends("fails", fails)
ends("differing", differing)
ends("tells no cost", tells_no_cost)  # 0.45: charged the reserved amount
seen["async"] = asyncio.run(costs_what_it_reserves())  # 0.55
ends("too much", too_much)
print(json.dumps({"spends": True}))
ends("more than there is", costs, "9.00")  # charged the remaining balance
ends("used up", costs, "0.01")
runstate.stop()
ends("stopped", costs, "0.01")
print(json.dumps(seen))
