"""Count the rows and the spending of a batch, and show them on a terminal or in a notebook."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from decimal import Decimal
from typing import Any, TypedDict

from runstate._core.runtime import clock
from runstate._core.runtime.reporting import printable


@dataclass
class BatchProgress:
    """How far a loop over a `Batch` has come. `str` gives the line that the loop shows.

    Attributes:
        total: The number of rows, or `None` if that is unknown.
        done: The number of rows that have ended, including the failed and the reused ones.
        failed: The number of rows with an error.
        reused: The number of rows whose job had ended before they were sent.
        seconds_left: An estimate from the latest loop in which rows have run. `None` without one, or without a `total`.
        spent: What the batch has been charged, by the name of the budget. It includes earlier loops.
        projected: The same for the end of the batch. It is empty if `seconds_left` is `None`.
        currencies: The currency of each of those budgets, such as `"USD"`.
        waits: What the unfinished jobs wait for, such as `"2 jobs wait for the answer to a question"`.
        builds: The builds that have produced the results, if workers have `RUNSTATE_BUILD`.
    """

    total: int | None
    done: int = 0
    failed: int = 0
    reused: int = 0
    seconds_left: float | None = None
    spent: dict[str, Decimal] = field(default_factory=dict)
    projected: dict[str, Decimal] = field(default_factory=dict)
    currencies: dict[str, str] = field(default_factory=dict)
    waits: list[str] = field(default_factory=list)
    builds: set[str] = field(default_factory=set)

    def __str__(self) -> str:
        parts = [f"{self.done} rows" if self.total is None else f"{self.done}/{self.total} rows"]
        if self.failed:
            parts.append(f"{self.failed} failed")
        if self.reused:
            parts.append(f"{self.reused} reused")
        if self.seconds_left:
            parts.append(f"{timedelta(seconds=round(self.seconds_left))} left")
        for name, amount in self.spent.items():
            projected = self.projected.get(name, amount)
            of = "" if projected == amount else f" of about {_money(projected)}"
            parts.append(f"{name} {_money(amount)}{of} {self.currencies[name]}")
        return ", ".join(parts)


class PerRow(TypedDict):
    """The time and the amounts that a row takes on average. The next loop reads it from an event, in either SDK."""

    seconds: float
    amounts: dict[str, str]


class Tracker:
    """Keeps the spending and the estimates of one loop."""

    def __init__(self, progress: BatchProgress) -> None:
        self.per_row: PerRow | None = None
        self._progress = progress
        self._ran = 0
        self._began_at = clock.monotonic()
        self._seconds = 0.0  # until the latest of those rows ended
        self._spent_before: dict[str, Decimal] | None = None

    def count(self, rows: int) -> None:
        """Count rows whose job has ended during the loop. Only these show what a row costs."""
        self._ran += rows
        self._seconds = clock.monotonic() - self._began_at

    def estimate(self, spending: Iterable[Mapping[str, Any]], *, is_final: bool = False) -> None:
        """Update the spending and the estimates. Call it first before any job is sent.

        An earlier loop's figures serve only the final estimate, or a resumed batch would count its finished rows again.
        """
        progress = self._progress
        spent = defaultdict[str, Decimal](Decimal)
        for row in spending:
            spent[row["budget"]] += Decimal(row["amount"])
            progress.currencies[row["budget"]] = row["currency"]
        progress.spent = dict(spent)
        if (before := self._spent_before) is None:
            self._spent_before = progress.spent
        elif self._ran:
            amounts = {name: f"{(amount - before.get(name, 0)) / self._ran:.12f}" for name, amount in spent.items()}
            self.per_row = {"seconds": self._seconds / self._ran, "amounts": amounts}
        if (self._ran or is_final) and self.per_row is not None and progress.total is not None:
            left = max(progress.total - progress.done, 0)
            amounts = self.per_row["amounts"]
            progress.seconds_left = self.per_row["seconds"] * left
            progress.projected = {name: amount + Decimal(amounts.get(name, 0)) * left for name, amount in spent.items()}


def _money(amount: Decimal) -> str:
    return f"{amount:.4f}" if amount < 1 else f"{amount:.2f}"


class Bar:
    """Shows a line for the rows, and one for what they wait for. Without a terminal or a notebook, it shows nothing."""

    def __init__(self, progress: BatchProgress, *, is_wanted: bool) -> None:
        self._progress = progress
        self._format = "{bar:10} {desc}" if progress.total else "{desc}"
        self._lines: list[Any] = []
        self._output: Any = None  # of a notebook's cell
        if is_wanted and type(sys.stderr).__module__.startswith("ipykernel"):
            self._output = sys.modules["IPython.display"].display({"text/plain": ""}, raw=True, display_id=True)
        elif is_wanted and sys.stderr is not None and sys.stderr.isatty():
            from tqdm import tqdm  # type: ignore[import-untyped]

            self._lines = [
                tqdm(total=progress.total, bar_format=self._format, dynamic_ncols=True),
                tqdm(bar_format="{desc}", dynamic_ncols=True, leave=False),
            ]

    def draw(self) -> None:
        progress = self._progress
        summary = str(progress)
        done = min(progress.done, progress.total or 0)
        waits = printable("; ".join(progress.waits))
        if self._output is not None:
            from tqdm import tqdm

            line = tqdm.format_meter(done, progress.total, 0, prefix=summary, bar_format=self._format)
            self._output.update({"text/plain": f"{line}\n{waits}"}, raw=True)
        for line, text in zip(self._lines, (printable(summary), waits), strict=False):
            line.n = done
            line.set_description_str(text)

    def clear(self) -> None:
        """Make room for what the body of the loop prints."""
        for line in self._lines:
            line.clear()

    def close(self) -> None:
        for line in reversed(self._lines):
            line.close()
