"""Charge many dimes to one budget, and check that they add up exactly.

Each charge is reserved and settled by separate operations, batched into log entries. Every third is settled in two
parts, and every tenth is first voided and reserved again. One replica applies the log, without disk or network.
"""

import json
from base64 import b64encode
from collections.abc import Callable, Iterable, Sequence
from hashlib import sha256
from typing import Any

from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.budgets.handlers import GetBudget
from runstate_statemachine.schema.log_entry import OPERATOR, decode_entry, encode_entry, encode_operation, genesis_entry

DIME = 10  # minor units
_AT_ONCE = 250  # operations per log entry
_WALL_MS = 1_767_225_600_000


class Wrong(Exception):
    """The totals are incorrect."""


class Bank:
    """A state machine with a space, a run and a budget that exactly covers the charges."""

    def __init__(self, count: int) -> None:
        self.machine = Machine()
        self._key = sha256(b"bench").digest()
        self._space = ""
        self.machine.apply(1, decode_entry(genesis_entry("cls_bench", {"n1": 1}, _WALL_MS, bytes(16))))
        (made,) = self._apply("spaces.create", [{"name": "bench", "settings": {"eventCount": 1_000}}], OPERATOR)
        self._space = made["id"]
        key = {"spaceId": self._space, "name": "bench", "permissions": ["work", "resource_config", "read"]}
        self._apply("spaces.create-key", [{**key, "hash": b64encode(self._key).decode()}], OPERATOR)
        (run,) = self._apply("scopes.create", [{}])
        self._run = run["id"]
        budget = {"name": "dimes", "currency": "USD", "scale": 2, "limitMinor": str(count * DIME)}
        (made,) = self._apply("budgets.create", [budget])
        self._budget = {"budgetId": made["id"]}

    def reserve(self, count: int) -> list[str]:
        """Make reservations of one dime each and return their IDs."""
        wanted = {**self._budget, "scopeId": self._run, "holder": "bench", "amountMinor": str(DIME)}
        return [made["reservationId"] for made in self._apply("budgets.reserve", [wanted] * count)]

    def settle(self, reservations: Iterable[str], amount: int, key: str) -> int:
        """Charge an amount to each reservation and return the total charged."""
        wanted = [
            {**self._budget, "reservationId": one, "amountMinor": str(amount), "workKey": key} for one in reservations
        ]
        return sum(int(settled["chargedMinor"]) for settled in self._apply("budgets.settle", wanted))

    def void(self, reservations: Iterable[str]) -> int:
        """Void the reservations and return the total released."""
        wanted = [{**self._budget, "reservationId": one, "workKey": "v"} for one in reservations]
        return sum(int(voided["releasedMinor"]) for voided in self._apply("budgets.void", wanted))

    def require(self, spent: int, reserved: int, limit: int) -> None:
        """Check the spent, reserved and available amounts, and that overspending is rejected. Raises Wrong."""
        request = GetBudget(budget_id=self._budget["budgetId"])
        view = self.machine.query("budgets.get", request, self._space, self._key)
        sums = tuple(int(sum_) for sum_ in (view.spent_minor, view.reserved_minor, view.available_minor))
        if sums != (spent, reserved, limit - spent - reserved):
            raise Wrong(f"spent, reserved and available are {sums}, not {(spent, reserved, limit - spent - reserved)}")
        more = {
            **self._budget,
            "scopeId": self._run,
            "holder": "bench",
            "amountMinor": str(limit - spent - reserved + 1),
        }
        try:
            self._apply("budgets.reserve", [more])
        except Wrong as refused:
            if "INSUFFICIENT_BUDGET" not in str(refused):
                raise
            return
        raise Wrong("more was reserved than there is")

    def _apply(self, name: str, arguments: Sequence[dict[str, Any]], actor: bytes | None = None) -> list[Any]:
        """Apply one operation per argument and return the responses. Raises Wrong if one fails."""
        answers = []
        space, actor = ("", actor) if actor is not None else (self._space, self._key)
        for start in range(0, len(arguments), _AT_ONCE):
            operations = [
                encode_operation(name, space, actor, 0, None, json.dumps(one).encode())
                for one in arguments[start : start + _AT_ONCE]
            ]
            index = self.machine.index + 1
            origins = [("n1", 1, number) for number in range(len(operations))]
            entry = decode_entry(encode_entry(index, _WALL_MS + index, bytes(16), operations, origins))
            applied = self.machine.apply(index, entry)
            for outcome in applied.outcomes:
                if outcome.code:
                    raise Wrong(outcome.body.decode())
                answers.append(json.loads(outcome.body))
        return answers


def run(count: int, look: Callable[[Machine], None]) -> None:
    """Reserve and settle `count` dimes. Raises Wrong if the totals are incorrect.

    `look` is called with the state machine once all are reserved, and again at the end.
    """
    bank, limit = Bank(count), count * DIME
    held = bank.reserve(count)
    bank.require(0, limit, limit)
    back, kept = held[::10], [one for number, one in enumerate(held) if number % 10]
    if bank.void(back) != len(back) * DIME:
        raise Wrong("what was given back is not what was held")
    bank.require(0, limit - len(back) * DIME, limit)
    held = kept + bank.reserve(len(back))
    bank.require(0, limit, limit)
    look(bank.machine)
    parted, whole = held[::3], [one for number, one in enumerate(held) if number % 3]
    charged = bank.settle(parted, 3, "first")
    bank.require(charged, limit - charged, limit)
    charged += bank.settle(whole, DIME, "all")
    bank.require(charged, len(parted) * 7, limit)
    charged += bank.settle(parted, 7, "second")
    bank.require(limit, 0, limit)
    look(bank.machine)
    if charged != limit:
        raise Wrong(f"{charged} were charged, not {limit}")
