"""Find how long a provider wants its callers to pause, and what it says about its token limits."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from email.utils import mktime_tz, parsedate_tz
from typing import Any

from runstate.llm.formats.fields import at, objects_at, parse, text_at
from runstate.llm.usage import REJECTED, Outcome

COOLDOWN_SECONDS = 1.0  # if the provider names no delay
# A reset header says when a limit is whole again. A daily limit has room long before that.
LONGEST_RESET_SECONDS = 60.0

_RATE_LIMIT = re.compile("rate_limit|429|throttling", re.IGNORECASE)
_TOO_LARGE = "Request too large"  # OpenAI's words; it counts the output limit too
_COUNT = re.compile("[0-9]{1,15}")
_DURATION = re.compile(r"([0-9]+(?:\.[0-9]+)?)(ms|s|m|h|d|$)")
_UNIT_SECONDS = {"ms": 0.001, "s": 1, "": 1, "m": 60, "h": 3600, "d": 86_400}


def rate_limited(headers: Mapping[str, str], content: bytes) -> Outcome:
    """Return the outcome of a 429. No pause cures an account without credit, or a request above the whole limit."""
    body = parse(content)
    error = at(body[0] if isinstance(body, list) and body else body, "error")
    if "insufficient_quota" in (at(error, "code"), at(error, "type")) or _TOO_LARGE in text_at(error, "message"):
        return REJECTED
    # If no limit is used up, the request needs more tokens than remain.
    delays = retry_after(headers), _retry_delay(error), exhausted_seconds(headers), _reset(headers, "tokens")
    limits = [count for option, count in _tokens(headers, "limit").items() if option != "output_tpm" and count]
    return Outcome(
        cooldown_seconds=next((delay for delay in delays if delay is not None), COOLDOWN_SECONDS),
        input_limit=min(limits, default=None),
        tokens_left=_tokens(headers, "remaining"),
    )


def _tokens(headers: Mapping[str, str], kind: str) -> dict[str, int]:
    """Return the lowest count in the token headers of one kind, by the meter's option that they correspond to."""
    counts: dict[str, int] = {}
    for name, value in headers.items():
        words = name.split("-")
        if {"ratelimit", "tokens", kind} <= set(words) and _COUNT.fullmatch(value):
            option = "input_tpm" if "input" in words else "output_tpm" if "output" in words else "tpm"
            counts[option] = min(int(value), counts.get(option, int(value)))
    return counts


def failure(error: Any) -> Outcome:
    """Return the outcome of an error that a response with status 200 reports before any output."""
    if _RATE_LIMIT.search(f"{at(error, 'type')} {at(error, 'code')}"):
        return Outcome(cooldown_seconds=_retry_delay(error) or COOLDOWN_SECONDS)
    return REJECTED


def exhausted_seconds(headers: Mapping[str, str]) -> float | None:
    """Return the time until the reset of the limits that the headers report as used up, or None if none is."""
    return _reset({name: value for name, value in headers.items() if "remaining" not in name or value == "0"}, "")


def _reset(headers: Mapping[str, str], unit: str) -> float | None:
    """Return the latest reset of the limits that have a "remaining" header with `unit` in its name."""
    names = [name for name in headers if "ratelimit" in name and "remaining" in name and unit in name]
    resets = [_seconds_until(headers.get(name.replace("remaining", "reset"), ""), headers) for name in names]
    known = [seconds for seconds in resets if seconds is not None]
    return min(max(known), LONGEST_RESET_SECONDS) if known else None


def _seconds_until(reset: str, headers: Mapping[str, str]) -> float | None:
    """Read a duration such as `6m0s`, a Unix time in seconds or milliseconds, or an RFC 3339 time."""
    seconds = _duration(reset)
    if seconds is not None:
        return seconds if seconds < 1e9 else (seconds if seconds < 1e12 else seconds / 1000) - _now(headers)
    with suppress(ValueError, OverflowError):
        return datetime.fromisoformat(reset.replace("Z", "+00:00")).timestamp() - _now(headers)
    return None


def _duration(text: str) -> float | None:
    if not text or _DURATION.sub("", text):
        return None
    return sum(float(number) * _UNIT_SECONDS[unit] for number, unit in _DURATION.findall(text))


def _retry_delay(error: Any) -> float | None:
    """Read Google's `RetryInfo`."""
    delays = (_duration(text_at(detail, "retryDelay")) for detail in objects_at(error, "details"))
    return next((delay for delay in delays if delay is not None), None)


def retry_after(headers: Mapping[str, str]) -> float | None:
    """Return the seconds that a response asks its client to wait, or None."""
    for name, per_second in (("retry-after-ms", 1000), ("retry-after", 1)):
        with suppress(ValueError):
            if math.isfinite(seconds := float(headers.get(name, "")) / per_second):
                return seconds
    until = _timestamp(headers.get("retry-after", ""))
    return None if until is None else until - _now(headers)


def _now(headers: Mapping[str, str]) -> float:
    """Return the provider's time, because the local clock may differ."""
    return _timestamp(headers.get("date", "")) or time.time()


def _timestamp(text: str) -> float | None:
    try:
        parts = parsedate_tz(text)
        return None if parts is None else mktime_tz(parts)
    except (ValueError, OverflowError):
        return None
