"""Remember the size of this process's responses, which a later request can continue by naming one."""

from __future__ import annotations

from collections import OrderedDict

from runstate.llm.usage import Usage

RESPONSES_MAX = 10_000

# By the hash of a reference, which can be long, oldest first. Each use is atomic, so threads need no lock.
_tokens: OrderedDict[int, int] = OrderedDict()


def remember_context(usage: Usage) -> None:
    """Note the input and output tokens of a response, all of which are input of a request that continues it."""
    _tokens[hash(usage.reference)] = usage.input_tokens + usage.output_tokens
    if len(_tokens) > RESPONSES_MAX:
        _tokens.popitem(last=False)


def context_tokens(reference: str) -> int | None:
    """Return the tokens of a response, or None if this process has not seen it or has forgotten it."""
    return _tokens.get(hash(reference))
