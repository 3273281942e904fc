"""What a history stores of a model request. The hashes are a format: add one rather than change one."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from itertools import takewhile

from runstate._core.identity.keys import canonical_json
from runstate.durable.warnings.divergence import ALL_MESSAGES
from runstate.llm.adapters.recording.prefix_hasher import PrefixHasher
from runstate.llm.formats import FORMATS
from runstate.llm.formats.base import Conversation
from runstate.llm.formats.fields import Json, objects_at, text_at
from runstate.llm.formats.items import RequestParser, canonical_pieces
from runstate.llm.usage import Api

_MESSAGES_AT_EACH_END = 3  # which a divergence can name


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


class EarlierRequests:
    """The work on an attempt's requests that the next one need not repeat."""

    def __init__(self) -> None:
        self.parser = RequestParser()
        self.hashers = (PrefixHasher(), PrefixHasher(), PrefixHasher())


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
