"""What a history stores of a model call besides its content.

Of a request, it stores hashes. They are a format: add one rather than change one. Of a response or an error, it stores
everything but the caller's credentials.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import lru_cache
from itertools import takewhile
from typing import Any

from runstate._core.identity.keys import canonical_json
from runstate.durable.history.divergence import ALL_MESSAGES
from runstate.durable.history.exceptions import redact
from runstate.llm.formats import FORMATS, rate_limits
from runstate.llm.formats.base import Conversation
from runstate.llm.formats.fields import Json, objects_at, text_at
from runstate.llm.formats.items import RequestParser, canonical_pieces
from runstate.llm.usage import Api

RETRIED_SECONDS_MAX = 120  # clients give up on a longer delay
_MESSAGES_AT_EACH_END = 3  # which a divergence can name

_FRAMING = ("connection", "content-encoding", "content-length", "keep-alive", "trailer", "transfer-encoding")
_CREDENTIALS = ("set-cookie", "authorization", "proxy-authorization", "api-key", "x-api-key")
_SECRET_NAME = re.compile("auth|key|token|secret|cookie|service-account")
# These words only contain one of those. Portkey's `config` is not among them, because it can hold the providers' keys.
_HARMLESS_WORD = re.compile(r"\bportkey(?!-config)|keyword|idempotency-key|\bauthor\b")
_SIGNED_HEADERS = re.compile(r"SignedHeaders=[^,\s]*")  # the part of an AWS signature that only names headers
_SECRET = re.compile(r"[\w.~+/=-]{8,}", re.ASCII)  # these characters look the same in JSON and in a quoted header


@dataclass(frozen=True)
class Identity:
    """The hashes of a request.

    Attributes:
        request: That of its path and its body.
        conversations: That of its path and conversation, and one with its API instead of the path.
    """

    request: str
    conversations: tuple[str, str]
    api: Api
    streams: bool
    conversation: Conversation

    def parts(self) -> dict[str, object]:
        """Return the parts that a divergence can name."""
        messages = list(enumerate(objects_at(self.conversation.said, "messages"), 1))
        del messages[_MESSAGES_AT_EACH_END:-_MESSAGES_AT_EACH_END]
        return {
            "API": self.api,
            "streaming": self.streams,
            "output schema": self.conversation.structured,
            "tools": bool(self.conversation.tools),
            **{f"message {at} ({each.get('role')})": each for at, each in messages},
            ALL_MESSAGES: self.conversations[1],  # which saves hashing all of them again
        }

    def user_texts(self) -> list[str]:
        """Return the texts of its user messages."""
        messages = (each for each in objects_at(self.conversation.said, "messages") if each.get("role") == "user")
        return [text_at(part, "text") for message in messages for part in objects_at(message, "content")]

    def returns(self, tools: Collection[str]) -> bool:
        """Return whether the request follows calls of these tools, or continues a conversation that may have them."""
        said = self.conversation.said
        if said.keys() != {"messages"}:
            return bool(self.conversation.tools) or "thread" in said  # which stores the tools too
        latest = takewhile(lambda message: message.get("role") != "user", reversed(objects_at(said, "messages")))
        called = {text_at(part, "tool") for message in latest for part in objects_at(message, "content")}
        return called.issuperset(tools)


def identify(api: Api, path: str, body: Json, earlier: EarlierRequests | None = None) -> Identity:
    """Return the identity of a request."""
    hash_request, hash_first, hash_second = (earlier or EarlierRequests()).hashers
    conversation = FORMATS[api].converse(body)
    whole = canonical_pieces(body)
    said = whole if conversation.said is body else canonical_pieces(conversation.said)
    streams = bool(body.get("stream"))
    form = [canonical_json(each) for each in (streams, bool(conversation.tools), conversation.structured)]
    first = hash_first([canonical_json(path), *said, *form])
    thread = text_at(body, "thread", "previous_message_id") if api == "messages" else ""
    streams_by_path = ":stream" in path or path.endswith("-stream")
    place = [api, streams_by_path, thread, path.endswith("/compact")]
    if conversation.said is body:  # it has no messages
        said, place = (
            (["null"], place) if thread else (said, [*place, path])
        )  # only the path may name an embedding model
    second = hash_second([canonical_json(place), *said, *form])
    request = hash_request([canonical_json(path), *whole])
    return Identity(request, (first, second), api, streams or streams_by_path, conversation)


class EarlierRequests:
    """The work on an attempt's requests that the next one need not repeat."""

    def __init__(self) -> None:
        self.parser = RequestParser()
        self.hashers = (_PrefixHasher(), _PrefixHasher(), _PrefixHasher())


class _PrefixHasher:
    """Computes `hash_args` from pieces of canonical JSON, which commas join. Thread-safe.

    Each list mostly begins like the one before, so it continues from the prefix that the last two had in common.
    """

    def __init__(self) -> None:
        self._last: list[str] = []
        self._checkpoint = (list[str](), hashlib.sha256(b"["))

    def __call__(self, pieces: list[str]) -> str:
        last = self._last
        prefix, state = self._checkpoint
        if pieces[: len(prefix)] == prefix and len(prefix) < len(pieces):
            start = len(prefix)
            state = state.copy()
        else:
            start = 0
            state = hashlib.sha256(b"[")
        end = start
        while end < min(len(pieces) - 1, len(last)) and pieces[end] == last[end]:
            end += 1
        state.update(",".join([*pieces[start:end], ""]).encode())
        self._checkpoint = (pieces[:end], state.copy())
        self._last = pieces
        state.update(f"{','.join(pieces[end:])}]".encode())
        return state.hexdigest()[:32]


# ------------------------------------------------------------------ responses


def secrets_of(request: Any) -> frozenset[str]:
    """Return the secrets in a request's headers and query. HTTP libraries and gateways quote them in errors."""
    spelled = (pair.partition("=")[::2] for pair in request.url.query.decode("latin-1").split("&"))
    fields = [*request.headers.multi_items(), *request.url.params.multi_items(), *spelled]
    values = (_SIGNED_HEADERS.sub("", value) for name, value in fields if _is_secret(name))
    return frozenset(word for value in values for word in _SECRET.findall(value))


@lru_cache(maxsize=256)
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
