"""Agents that spend from one budget, and stop before it is overdrawn.

    runstate up                                    # one shell; it prints lines to paste into the others
    python sdk/examples/budgeted_model_calls.py    # two or more others, at the same time

Before each call its worst price is reserved, and after it the true one is charged. So the sum never exceeds the limit,
whoever calls at the same moment, and whoever dies in the middle of a call. The model is a die. What is spent stays
spent: `RUNSTATE_RUN=tuesday` before the command begins with a fresh budget.
"""

import os
import random
import time
from typing import Any

import runstate

rs = runstate.Runstate()
# A budget belongs to the space. With the id of the run in its name, each run has its own.
BUDGET = f"model calls of {rs.run_id()}"


@rs.budget(BUDGET, reserve="0.25", cost=lambda answer: answer["usd"], limit="5.00")
def ask(question: str) -> dict[str, Any]:
    """A model that charges by the word, and at most 25 cents."""
    time.sleep(random.uniform(0.02, 0.1))
    words = random.randint(20, 250)
    return {"text": f"{question} In {words} words…", "usd": round(words / 1000, 2)}


def main() -> None:
    calls = 0
    try:
        while True:
            answer = ask("Why?")
            calls += 1
            print(f"agent {os.getpid()} paid {answer['usd']:.2f} USD", flush=True)
    except runstate.BudgetExceededError as error:
        print(f"agent {os.getpid()} stops after {calls} calls: {error}")
    spent = rs.scope(rs.run_id()).budget(BUDGET).status()["spent"]
    print(f"all agents have spent {spent} of 5.00 USD")


if __name__ == "__main__":
    main()
