"""What a history stores of a response or an error besides its content: everything but the caller's credentials."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any

from runstate.durable.history.exceptions import redact
from runstate.llm.formats import rate_limits

RETRIED_SECONDS_MAX = 120  # clients give up on a longer delay

_FRAMING = ("connection", "content-encoding", "content-length", "keep-alive", "trailer", "transfer-encoding")
_CREDENTIALS = ("set-cookie", "authorization", "proxy-authorization", "api-key", "x-api-key")
_SECRET_NAME = re.compile("auth|key|token|secret|cookie|service-account")
# These words only contain one of those. Portkey's `config` is not among them, because it can hold the providers' keys.
_HARMLESS_WORD = re.compile(r"\bportkey(?!-config)|keyword|idempotency-key|\bauthor\b")
_SIGNED_HEADERS = re.compile(r"SignedHeaders=[^,\s]*")  # the part of an AWS signature that only names headers
_SECRET = re.compile(r"[\w.~+/=-]{8,}", re.ASCII)  # these characters look the same in JSON and in a quoted header


def secrets_of(request: Any) -> frozenset[str]:
    """Return the secrets in a request's headers and query. HTTP libraries and gateways quote them in errors."""
    spelled = (pair.partition("=")[::2] for pair in request.url.query.decode("latin-1").split("&"))
    fields = [*request.headers.multi_items(), *request.url.params.multi_items(), *spelled]
    values = (_SIGNED_HEADERS.sub("", value) for name, value in fields if _is_secret(name))
    return frozenset(word for value in values for word in _SECRET.findall(value))


def _is_secret(name: str) -> bool:
    return bool(_SECRET_NAME.search(_HARMLESS_WORD.sub("", name.lower())))


def recorded_headers(headers: Mapping[str, str], secrets: Collection[str]) -> dict[str, str]:
    """Return the headers to record. httpx accepts only ASCII for a response that it did not receive."""
    kept = {name: text for name, text in headers.items() if name not in (*_FRAMING, *_CREDENTIALS) and text.isascii()}
    return {name: redact(text, secrets) for name, text in kept.items()}


def replayed_headers(status: int, headers: Mapping[str, str]) -> Mapping[str, str]:
    """Return the headers of a replay. A client need not wait to repeat its retry, but must give up where it did."""
    if status < 400:
        return headers
    seconds = rate_limits.retry_after(headers) or 0
    # A date in `retry-after` has passed by now, and clients prefer this header to it.
    return {**headers, "retry-after-ms": str(round(1000 * seconds)) if seconds > RETRIED_SECONDS_MAX else "1"}
