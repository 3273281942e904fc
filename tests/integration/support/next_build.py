"""A simulated future release of `runstate` that supports the next feature level, for upgrade tests.

It runs in place of `runstate_api.cli`. It adds an operation with its own records, and changes the response to joining a
run.
"""

from __future__ import annotations

import sys
from dataclasses import replace

import msgspec

from runstate_statemachine.schema import log_entry
from runstate_statemachine.store import snapshot

NEXT = log_entry.FEATURE_LEVEL + 1
snapshot.FORMATS[NEXT] = snapshot.FORMATS[log_entry.FEATURE_LEVEL]
log_entry.FEATURE_LEVEL = NEXT

from runstate_statemachine import registry  # noqa: E402
from runstate_statemachine.core.context import Context  # noqa: E402
from runstate_statemachine.core.declarations import (  # noqa: E402
    OPERATIONS,
    Audit,
    operation,
)
from runstate_statemachine.schema.types import (  # noqa: E402
    Name,
    Record,
    Request,
    Response,
)
from runstate_statemachine.store.tables import Table  # noqa: E402


class Greeting(Record, frozen=True):
    space: str
    name: str
    times: int


class Greet(Request, frozen=True):
    name: Name


class Greeted(Response, frozen=True):
    times: int


GREETINGS = Table("greetings", Greeting, key=lambda g: (g.space, g.name), space=lambda g: g.space)


@operation("greetings.add", "POST /greetings", drains=False, audit=Audit.NONE, since=NEXT)
def greet(context: Context, request: Greet) -> Greeted:
    """Count the greetings for a name."""
    rows = context.rows(GREETINGS)
    known = rows.get((context.space, request.name))
    times = 1 if known is None else known.times + 1
    rows.put(Greeting(context.space, request.name, times))
    return Greeted(times)


def main() -> int:
    from runstate_api.cli import main as runstate

    assert registry.PRIMITIVES
    declared = OPERATIONS["scopes.create"]

    def create(context: Context, request: object) -> Response | None:
        answer = declared.apply(context, request)
        if context.feature_level < NEXT or answer is None:
            return answer
        return msgspec.structs.replace(answer, name=f"{answer.name} of the next release")

    OPERATIONS[declared.name] = replace(declared, apply=create)
    return runstate()


if __name__ == "__main__":
    sys.exit(main())
