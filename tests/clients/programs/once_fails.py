"""0.3.0: call work that succeeds on its last attempt, and work that never does. Print the outcome of each call."""

import json

import runstate


@runstate.once(attempts=2)
def work(first_good: int) -> str:
    attempt = runstate.context().attempt
    if attempt < first_good:
        raise ValueError(f"try {attempt} is bad")
    return f"try {attempt} is good"


def outcome(first_good: int) -> object:
    try:
        return work(first_good)
    except runstate.OnceFailedError as error:
        return [str(error), error.attempts]
    except ValueError as error:
        return str(error)


print(json.dumps({"recovers": [outcome(2) for _ in range(3)], "fails": [outcome(99) for _ in range(3)]}))
