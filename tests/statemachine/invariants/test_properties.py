"""Invariants under random operations, arguments and credentials, with clocks that advance, jump and go backwards.

The driver compares two replicas after every entry and checks that rejections change nothing. Any internal error fails
the test. A failure prints its seed and a minimized log.
"""

from __future__ import annotations

import json
import re
from hashlib import blake2b
from random import Random
from typing import Any

import msgspec
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from chaos.harness.events import all_events
from runstate_statemachine.core.declarations import OPERATIONS, QUERIES, Access
from runstate_statemachine.schema.log_entry import OPERATOR
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver, Result
from tests.statemachine.support.faults import FaultyDriver
from tests.statemachine.support.parked import Parked
from tests.statemachine.support.polls import Polls
from tests.statemachine.support.requests import OWN, Asking, as_asked_for
from tests.statemachine.support.shrink import shrunk
from tests.statemachine.support.state import counted, derived, differences, overdue, rebuilt, underestimated

SPANS_MS = [0, 0, 1, 500, 500, 1_000, 5_000]
LEAPS_MS = [31_000, 300_000, 3_600_000, 90_000_000, 8 * 86_400_000]
TOKEN = re.compile(r"[a-z]{3}_[0-9a-f]{20}\.\d+\.[0-9a-f]{32}")
OFTEN = 6  # weight of a space's operations relative to the operator's
TAKING = ("holds.settle", "holds.take", ".acquire", ".send", ".receive", ".submit", ".admit")
CALLS = [
    name
    for name, declared in sorted(OPERATIONS.items())
    if name != "cluster.genesis"
    for _ in range(1 if declared.access is Access.OPERATOR else 3 * OFTEN if name.endswith(TAKING) else OFTEN)
]
# Themes that focus a sequence of calls so that it reaches deep states: completing a message needs a send and a receive.
THEMES = [
    [name for name in CALLS if name.partition(".")[0] in families]
    for families in [
        ("mailboxes", "messages", "tasks", "groups", "scopes"),
        ("groups", "messages"),
        ("tasks", "messages", "permits", "permit-waiters", "allowances", "budgets", "work-limits"),
        ("holds", "permits", "grants", "allowances", "budgets"),
    ]
]
NEEDED: dict[str, dict[str, Any]] = {  # resources that tasks may require, by creating operation
    "permits.create": {"units": 2},
    "allowances.create": {"units_limit": 3, "window_seconds": 10},
    "budgets.create": {"currency": "USD", "scale": 2, "limit_minor": "100"},
}
SPLITS = [{}, {}, {}, {"per_run": True}, {"per_run": True}, {"by_tag": "customer"}]
TAKES = {declared.wait.take for declared in OPERATIONS.values() if declared.wait is not None}
RARE = {"scopes.cancel", "scopes.complete", "spaces.delete", "spaces.change", "spaces.revoke-key", "keys.revoke"}


class Chaos:
    """A driver and the values from its responses so far."""

    def __init__(self, random: Random, make: type[Driver] = Driver) -> None:
        self._random = random
        self.driver = driver = make(reload_every=random.randint(1, 4))
        self._memory: list[dict[str, Any]] = []
        self._waiting: list[Result] = []
        self._polls, self._parked = Polls(), Parked()
        self._asking = Asking(
            random,
            self._memory,
            lambda offset_ms: time_text(max(0, driver.wall_ms + offset_ms)),
            driver.first.feature_level,
        )
        self._spaces = [driver.space, driver.new_space("other"), "spc_unheard"]
        self._actors = [
            driver.key("worker", "work", "read"),
            driver.key("reader", "read"),
            driver.key("stranger", "work", "read", space=self._spaces[1]),
            bytes(32),
        ]
        self._boss = driver.key("boss", "admin", "work", "read", "resource_config")
        self._theme = random.choice([CALLS, *THEMES])
        for name in ("one", "two"):
            run = driver.do("runs.join", name=name)
            self._remember({}, run)
            driver.do("work-limits.create", name="nightly", scope_id=run["id"], max_outstanding=2)
        for name, mode in (("label", "WORK"), ("nightly", "INBOX")):
            mailbox = driver.do("mailboxes.create", name=name, mode=mode)
            self._remember({}, mailbox)
            group = {"mailbox_id": mailbox["id"], "condition": "FIRST_ACCEPTED", "parent_scope_id": run["id"]}
            self._remember({}, driver.do("groups.create", **group))
        for name, made in NEEDED.items():
            split = name == "budgets.create" and driver.first.feature_level >= 3 and random.choice(SPLITS)
            self._remember({}, driver.do(name, name="nightly", **made, **split or {}))
        if self._theme is THEMES[-1] and driver.first.feature_level >= 2:  # random holds rarely contend
            for needs in random.choices(OWN["holds.acquire"]["requirements"], k=6):
                said = {"scopeId": run["id"], "holder": "ann", "holderSession": "s1", "requirements": needs}
                self._remember({**said, "$family": "holds"}, driver.do("holds.acquire", **said, wait_ms=30_000))

    def entry(self) -> None:
        """Advance the clocks, and apply an entry of a few operations."""
        driver = self.driver
        self._pass_time()
        calls = [self._operation() for _ in range(self._random.randrange(4))]
        self._polls.before(driver.first)
        self._parked.before(driver.first)
        results = driver.apply([operation for _, operation in calls])
        self._polls.after(driver.first, driver.applied.touched)
        self._parked.after(driver.first, driver.applied.touched)
        for (said, operation), result in zip(calls, results, strict=True):
            # Below level 4, a retry has a released defect. The driver fails on it, unless the test expects it.
            assert result.code != "INTERNAL" or (result.name == "tasks.retry" and driver.first.feature_level < 4)
            self._parked.asked(operation, result)
            if not result.code:
                self._remember({**said, "$family": result.name.partition(".")[0]}, result)

    def query(self) -> None:
        """Run a query. Its response must contain no token, except that of a fired timer."""
        name = self._random.choice(sorted(QUERIES))
        declared = QUERIES[name]
        raw = self._asking.arguments(declared)
        space, actor = self._credential(declared.access)
        result = self.driver.ask(name, raw=raw, space=space, actor=actor)
        assert result.code != "INTERNAL"
        assert all(found.startswith("tmr_") for found in TOKEN.findall(json.dumps(result.body))), result.body
        if not result.code:
            self._remember({}, result)
            self._polls.asked(self.driver.first, name, raw, self.driver.space if space is None else space, actor)

    def settle(self) -> None:
        """Process all due work, and check that no record is still due."""
        self._polls.clear()
        self._parked.clear()
        self.driver.settle_due()
        machine = self.driver.first
        assert not overdue(machine.store, "lease", min(machine.lease_now_ms, self.driver.lease_ms))
        assert not overdue(machine.store, "wall", min(machine.wall_now_ms, self.driver.wall_ms))

    def check(self) -> None:
        """Check that indexes, due items and sums match the records, and that no event contains a token."""
        store = self.driver.first.store
        kept = derived(store)
        assert not (found := differences(kept, rebuilt(store))), found
        assert counted(store) == kept["usage"]
        assert not underestimated(store)
        assert not any(TOKEN.search(event.payload.decode()) for event in all_events(store))

    # ------------------------------------------------------------------ random requests

    def _operation(self) -> tuple[dict[str, Any], bytes]:
        random = self._random
        name = random.choice(self._theme if random.randrange(4) else CALLS)
        if name in RARE and random.randrange(5):
            name = random.choice(self._theme)
        declared = OPERATIONS[name]
        raw = self._resuming(name) if name in TAKES else self._asking.arguments(declared)
        space, actor = self._credential(declared.access)
        fingerprint = blake2b(name.encode() + raw, digest_size=16).digest()
        idempotency = None if random.randrange(6) else (random.choice(["one", "s:2", "s:3"]), fingerprint)
        deadline_ms = 0 if random.randrange(16) else max(0, self.driver.lease_ms + random.randint(-2, 2))
        attempt = random.randrange(4) if idempotency and self.driver.first.feature_level >= 3 else 1
        data = self.driver.operation(
            name, raw=raw, space=space, actor=actor, idempotency=idempotency, deadline_ms=deadline_ms, attempt=attempt
        )
        try:
            said = json.loads(raw)
        except ValueError:
            said = {}
        return said if isinstance(said, dict) else {}, data

    def _resuming(self, take: str) -> bytes:
        """Return the request that a node proposes to resume a waiter, which may have left its queue already."""
        if not self._waiting:
            return b"{}"
        own = [one for one in self._waiting if one.name.partition(".")[0] == take.partition(".")[0]]
        waiting = self._random.choice((own or self._waiting)[-4:])
        wait = OPERATIONS[waiting.name].wait
        assert wait is not None
        return msgspec.json.encode(wait.resume(waiting.body, not self._random.randrange(3)))

    def _credential(self, access: Access) -> tuple[str | None, bytes | None]:
        if self._random.randrange(10):
            return None, self._boss if access is not Access.OPERATOR else None
        return self._random.choice([*self._spaces, ""]), self._random.choice([*self._actors, OPERATOR])

    def _pass_time(self) -> None:
        driver = self.driver
        ms = self._random.choice(SPANS_MS if self._random.randrange(12) else LEAPS_MS)
        match self._random.randrange(10):
            case 0:
                driver.lease_ms += ms
            case 1:
                driver.wall_ms += ms
            case 2:
                driver.wall_ms = max(0, driver.wall_ms - ms)
            case 3:
                driver.lease_ms = max(0, driver.lease_ms - ms)
            case _:
                driver.advance(ms)

    def _remember(self, said: dict[str, Any], result: Result) -> None:
        body = result.body or {}
        if result.status == 202 and result.name not in TAKES:
            self._waiting.append(result)
        if not result.name.endswith(".renew"):
            said = {name: value for name, value in said.items() if name != "token"}  # the token is used up
        self._memory.append(as_asked_for({**said, **body}))
        for value in body.values():
            if isinstance(value, list):
                self._memory += [as_asked_for(row) for row in value[-3:] if isinstance(row, dict)]


def happen(seed: int, steps: int, make: type[Driver] = Driver) -> Driver:
    """Run random steps, and check the invariants after each one."""
    random = Random(seed)
    chaos = Chaos(random, make)
    try:
        for _ in range(steps):
            match random.randrange(10):
                case 0 | 1:
                    chaos.query()
                case 2:
                    chaos.settle()
                case _:
                    chaos.entry()
            chaos.check()
    except Exception as failure:
        failure.add_note(f"seed {seed}")
        failure.add_note(shrunk(chaos.driver.log, failure))
        raise
    return chaos.driver


# A seed does not show the cause of a failure, so minimize the log instead.
seeds = st.integers(0, 2**32 - 1)
unshrunk = settings(phases=[Phase.explicit, Phase.reuse, Phase.generate])


@pytest.mark.slow
@unshrunk
@given(seeds)
def test_invariants_hold_under_random_operations(seed: int) -> None:
    happen(seed, steps=40)


@pytest.mark.slow
@unshrunk
@given(seeds)
def test_invariants_hold_with_injected_internal_errors(seed: int) -> None:
    happen(seed, steps=15, make=FaultyDriver)
