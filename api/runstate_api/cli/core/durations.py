"""Times as people read them: how long ago, or how long until, in one unit."""

import re
from datetime import datetime

_TIME = re.compile(r"(?:(until|at) )?(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z)")

_UNITS = ((86_400, "d"), (3_600, "h"), (60, "m"))


def span(seconds: float) -> str:
    """A length of time in its largest unit of which there are two at least: 90s, 45m, 30h, 12d."""
    whole = max(0, int(seconds))
    return next((f"{whole // size}{unit}" for size, unit in _UNITS if whole >= 2 * size), f"{whole}s")


def age(at: str, now: datetime) -> str:
    """How long ago that was. at: as the API tells times."""
    return span((now - datetime.fromisoformat(at)).total_seconds())


def relative(at: str | None, now: datetime) -> str | None:
    """`in 25s` or `3m ago`; None for a time that is not known."""
    if at is None:
        return None
    seconds = (datetime.fromisoformat(at) - now).total_seconds()
    return f"in {span(seconds)}" if seconds > 0 else f"{span(-seconds)} ago"


def with_relative_times(sentence: str, now: datetime) -> str:
    """A sentence of the API with its times as people read them: `until …` is `for 25s more`, `at …` is `in 25s`."""

    def told(found: re.Match[str]) -> str:
        left = (datetime.fromisoformat(found[2]) - now).total_seconds()
        return f"for {span(left)} more" if found[1] == "until" else str(relative(found[2], now))

    return _TIME.sub(told, sentence)
