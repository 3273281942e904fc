"""The benchmark's results and their targets."""

from collections.abc import Mapping
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

import msgspec

from ops.bench.framework.machine import About
from ops.bench.llm.workload import CUSTOMERS, Workload

FILE_NAME = "llm.json"
MAX_RATE_LIMITED = 0.02
MIN_UTILIZATION = 0.85


class Traffic(msgspec.Struct, frozen=True, rename="camel"):
    """What the agents and the provider counted. `seconds` runs from the start signal to the end of the last call."""

    completed: int
    errors: Mapping[str, int]
    seconds: float
    requests: int
    rate_limited: int
    tokens: int
    bill: Decimal
    peak_streams: int

    @property
    def rate_limited_fraction(self) -> float:
        return self.rate_limited / max(self.requests, 1)

    def utilization(self, tpm: int) -> float:
        """Return the billed tokens as a fraction of all that were available: a full bucket, plus its refill."""
        return self.tokens / (tpm * (1 + self.seconds / 60))


class Ledger(msgspec.Struct, frozen=True, rename="camel"):
    """The cluster's budget after the agents exited. `peak_committed` is the highest sample of spent plus reserved."""

    limit: Decimal
    spent: Decimal
    reserved: Decimal
    peak_committed: Decimal


class Keys(msgspec.Struct, frozen=True, rename="camel"):
    """A split budget at the end. `exact` counts the keys that were charged their bill and reserve nothing."""

    limit: Decimal
    exact: int
    most_spent: Decimal


class Metered(msgspec.Struct, frozen=True, rename="camel"):
    """A run with the meter. `streams_at_kill` counts the responses that were open when the leader was killed."""

    traffic: Traffic
    ledger: Ledger
    streams_at_kill: int
    customers: Keys
    requests: Keys


class Row(NamedTuple):
    """A row of the results table."""

    measurement: str
    metered: str
    uncoordinated: str = ""
    target: str = ""
    met: bool = True


class Results(msgspec.Struct, frozen=True, rename="camel"):
    """The same workload with and without the meter."""

    about: About
    workload: Workload
    metered: Metered
    uncoordinated: Traffic

    @classmethod
    def read(cls, file: Path) -> Results:
        return msgspec.json.decode(file.read_bytes(), type=cls)

    def write(self, file: Path) -> None:
        file.write_bytes(msgspec.json.format(msgspec.json.encode(self), indent=1) + b"\n")

    def rows(self) -> list[Row]:
        traffic, ledger, calls, tpm = self.metered.traffic, self.metered.ledger, self.workload.calls, self.workload.tpm
        both = (traffic, self.uncoordinated)
        completed = [f"{one.completed} of {calls}" for one in both]
        rejected = [f"{one.rate_limited_fraction:.1%} ({one.rate_limited:,} of {one.requests:,})" for one in both]
        used = [f"{one.utilization(tpm):.1%}" for one in both]
        return [
            Row("Calls completed", completed[0], completed[1], "all", traffic.completed == calls),
            Row(
                "Requests rejected with 429",
                rejected[0],
                rejected[1],
                f"< {MAX_RATE_LIMITED:.0%}",
                traffic.rate_limited_fraction < MAX_RATE_LIMITED,
            ),
            Row(
                "Token limit used",
                used[0],
                used[1],
                f"≥ {MIN_UTILIZATION:.0%}",
                traffic.utilization(tpm) >= MIN_UTILIZATION,
            ),
            Row("Duration", f"{traffic.seconds:.0f} s", f"{self.uncoordinated.seconds:.0f} s"),
            Row("Provider's bill", _dollars(traffic.bill), _dollars(self.uncoordinated.bill)),
            Row("Budget", _dollars(ledger.limit)),
            Row("Charged to the budget", _dollars(ledger.spent), "", "the bill", ledger.spent == traffic.bill),
            *_key_rows("customer", self.metered.customers, len(CUSTOMERS)),
            *_key_rows("request", self.metered.requests, self.workload.agents),
            Row("Still reserved at the end", _dollars(ledger.reserved), "", "$0", ledger.reserved == 0),
            Row(
                "Peak of spent plus reserved",
                _dollars(ledger.peak_committed),
                "",
                f"≤ {_dollars(ledger.limit)}, the budget",
                ledger.peak_committed <= ledger.limit,
            ),
            Row("Most streams open at once", str(traffic.peak_streams), str(self.uncoordinated.peak_streams)),
            Row(
                "Streams open when the leader was killed",
                str(self.metered.streams_at_kill),
                "",
                "≥ 1",
                self.metered.streams_at_kill >= 1,
            ),
        ]

    def table(self) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
        """Return the header and the cells of the results table."""
        header = ("Measurement", "With the meter", "Uncoordinated", "Target")
        return header, [(*row[:3], row.target if row.met else f"{row.target}, missed") for row in self.rows()]


def _key_rows(noun: str, keys: Keys, count: int) -> list[Row]:
    cap = f"≤ {_dollars(keys.limit)}, its cap"
    return [
        Row(f"{noun.title()}s charged exactly their bill", f"{keys.exact} of {count}", "", "all", keys.exact == count),
        Row(f"Cap per {noun}", _dollars(keys.limit)),
        Row(f"Most charged to one {noun}", _dollars(keys.most_spent), "", cap, keys.most_spent <= keys.limit),
    ]


def _dollars(amount: Decimal) -> str:
    return f"${amount.normalize():f}"
