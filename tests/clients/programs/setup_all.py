"""0.3.0: create or check limits, slots and budgets with `setup`, and print the outcome of each call."""

import json

import runstate

ALL = {
    "limits": {"größe/calls": {"max": 100, "per": "minute"}},
    "slots": {"größe/browsers": {"max": 4}},
    "budgets": {"größe/tokens": {"limit": "12.50", "currency": "eur", "scale": 3}},
}
seen = {}


def ends(what: str, **wanted: dict) -> None:
    try:
        runstate.setup(**wanted)
        seen[what] = "fine"
    except runstate.RunstateError as error:
        seen[what] = error.code or type(error).__name__


ends("all", **ALL)
ends("again", **ALL)
ends("looked up", **{kind: {name: {} for name in named} for kind, named in ALL.items()})
ends("another limit", limits={"größe/calls": {"max": 101, "per": "minute"}})
ends("another window", limits={"größe/calls": {"max": 100, "per": "second"}})
ends("other slots", slots={"größe/browsers": {"max": 5}})
ends("another budget", budgets={"größe/tokens": {"limit": "12.51", "currency": "EUR", "scale": 3}})
ends("another currency", budgets={"größe/tokens": {"limit": "12.50", "currency": "USD", "scale": 3}})
ends("unknown", slots={"unheard": {}})
ends("new", slots={"new ones": {"max": 1}})
print(json.dumps(seen))
