"""Count the outcomes of one `gather` call, report its progress, and decide what it returns."""

from __future__ import annotations

import inspect
import sys
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Literal

from runstate._core.resources.lookup import OMITTED, Omitted
from runstate.errors import ConfigError, TaskFailedError

Need = int | Literal["all"]
Progress = Callable[[int, int], object] | bool | None

_BAR_WIDTH = 30  # characters


class Tally:
    """The outcomes so far, by the index of their input.

    Attributes:
        need: The number of accepted results to return, or None to wait for all jobs.
        aligned: The caller's `return_exceptions`.
    """

    def __init__(self, total: int, need: Need | Omitted, progress: Progress, *, aligned: bool) -> None:
        """Validate the arguments of `gather`. Raises ConfigError."""
        self._may_omit = need is not OMITTED
        need = "all" if need is OMITTED else need
        whole = isinstance(need, int) and not isinstance(need, bool)
        if need != "all" and not (whole and 1 <= need <= total):
            raise ConfigError(f"need: must be 'all' or an integer from 1 to {total}, not {need!r:.80}")
        if aligned and need != "all":
            raise ConfigError("gather: return_exceptions=True waits for every job, so omit need=")
        self.need = None if need == "all" else need
        self.aligned = aligned
        self._total = total
        self._progress = _draw_progress_bar if progress is True else progress or None
        self._unreported: deque[int] = deque()  # the values of `done` that `progress` has yet to get
        self._ended: set[int] = set()  # also those that were retried afterwards
        self._results: dict[int, Any] = {}  # in order of acceptance
        self._errors: dict[int, TaskFailedError] = {}  # in order of arrival
        self._rejections: dict[int, TaskFailedError] = {}

    def accept(self, indexes: Sequence[int], result: Any) -> None:
        self._add(self._results, indexes, result)

    def reject(self, indexes: Sequence[int], error: TaskFailedError) -> None:
        self._add(self._rejections, indexes, error)

    def fail(self, indexes: Sequence[int], error: TaskFailedError) -> None:
        self._add(self._errors, indexes, error)

    def _add(self, outcomes: dict[int, Any], indexes: Sequence[int], outcome: Any) -> None:
        outcomes.update(dict.fromkeys(indexes, outcome))
        if not self._ended.issuperset(indexes):
            self._ended.update(indexes)
            self._unreported.append(len(self._ended))

    def reopen(self, indexes: Sequence[int]) -> None:
        """Forget the failure of a job that has been retried."""
        for index in indexes:
            del self._errors[index]

    async def report_progress(self) -> None:
        """Call `progress` for each job that has ended, one call at a time."""
        while self._progress is not None and self._unreported:
            if inspect.isawaitable(reporting := self._progress(self._unreported.popleft(), self._total)):
                await reporting

    @property
    def _open(self) -> int:
        return self._total - len(self._results) - len(self._errors) - len(self._rejections)

    @property
    def is_missed(self) -> bool:
        """Whether a numeric `need` can no longer be reached."""
        return self.need is not None and len(self._results) + self._open < self.need

    def would_miss(self, indexes: Sequence[int]) -> bool:
        """Return whether a numeric `need` would be missed without these inputs."""
        return self.need is not None and len(self._results) + self._open - len(indexes) < self.need

    @property
    def is_decided(self) -> bool:
        """Whether further outcomes cannot change what the call returns or raises."""
        return not self._open if self.need is None else self.is_missed or len(self._results) >= self.need

    def outcome(self, *, fails_at_cap: bool) -> list[Any]:
        """Return the value of a decided call.

        Raises TaskFailedError if it has missed `need`, or would omit a job that it must not.
        """
        if self.aligned:
            outcomes = self._results | self._errors | self._rejections
            return [outcomes[index] for index in range(self._total)]
        errors = list(self._errors.values())
        first = next((error for error in errors if error.details), errors[0] if errors else None)
        if self.is_missed:
            why = first or TaskFailedError("too many results were not accepted")
            text = f"gather: failed to reach need={self.need} (accepted so far: {len(self._results)}): {why}"
            raise TaskFailedError(text, reason=why.reason, details=why.details) from first
        refused = [error for error in errors if error.details]
        if refused and fails_at_cap and self.need is None:
            # A durable job would record the shortened list, and replay it after a top-up.
            why = max(refused, key=lambda error: bool(error.details.get("exhausted")))
            text = (
                f"gather: a budget refused {len(refused)} of {self._total} inputs, which fails the calling job. "
                f"After a top-up, retry that job. The first error: {why}"
            )
            raise TaskFailedError(text, reason=why.reason, details=why.details) from why
        if first is not None and not self._may_omit:
            text = (
                f"gather: {len(errors)} of {self._total} inputs failed. To go on without them, pass need= or "
                f"return_exceptions=True. The first error: {first}"
            )
            raise TaskFailedError(text, reason=first.reason, details=first.details) from first
        return [self._results[index] for index in self.positions]

    @property
    def positions(self) -> list[int]:
        """The index of the input of each item of the outcome."""
        return list(range(self._total)) if self.aligned else sorted(list(self._results)[: self.need])


def _draw_progress_bar(done: int, total: int) -> None:
    if sys.stderr.isatty():
        full = _BAR_WIDTH * done // total
        end = "\n" if done == total else ""
        sys.stderr.write(f"\r[{'#' * full}{'.' * (_BAR_WIDTH - full)}] {done}/{total}{end}")
        sys.stderr.flush()
