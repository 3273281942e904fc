"""Predict the tokens of a call from its request, its model's recent calls and the response that it continues."""

from __future__ import annotations

from collections import OrderedDict, deque
from dataclasses import replace

from runstate.llm.models import largest_image
from runstate.llm.usage import Demand, PartialUsage, Usage

HISTORY_CALLS = 16
FIRST_OUTPUT_TOKENS = 4096
FIRST_HIDDEN_TOKENS = 2048
FIRST_TYPICAL_TOKENS = 512
RESPONSES_MAX = 10_000

# The sizes of this process's responses, oldest first, by the hash of their reference, which can be long. Each use is
# atomic, so threads need no lock.
_tokens: OrderedDict[int, int] = OrderedDict()


class Estimator:
    """The recent usage of one model in this process. Thread-safe, because each use of a deque here is atomic.

    For quotas, it predicts the recent maximum. An estimate that is too high costs no throughput, since the excess is
    refunded when the call ends. One that is too low lets more calls start than the provider accepts.

    The cached share of the input is a mean instead. Each new conversation misses the cache once, so the recent worst
    would nearly always be a miss. Requests that mark nothing for the cache have their own history.
    """

    def __init__(self) -> None:
        self._outputs = deque([FIRST_OUTPUT_TOKENS], HISTORY_CALLS)
        self._typical_outputs = deque([FIRST_TYPICAL_TOKENS], HISTORY_CALLS)
        self._hidden_inputs = deque([FIRST_HIDDEN_TOKENS], HISTORY_CALLS)
        self._inputs = {marks_cache: deque[Usage]([], HISTORY_CALLS) for marks_cache in (False, True)}

    def expected(self, demand: Demand, *, refund: bool) -> tuple[int, int]:
        """Return the input and output tokens to take from the quotas."""
        recent = max(self._outputs)
        limit = demand.output_limit
        output = recent if limit is None else min(limit, recent) if refund else limit
        return demand.counted_input(self._input(demand)), demand.choices * output

    def typical(self, demand: Demand) -> Usage:
        """Return the usage to reserve money for under `reserve="estimate"`, where too much would refuse the call."""
        recent = self._typical_outputs.copy()
        mean = -(-sum(recent) // len(recent))
        limit = demand.output_limit
        output = mean if limit is None else min(limit, mean)
        return replace(self._input(demand), output_tokens=demand.choices * output)

    def stopped(self, demand: Demand, partial: PartialUsage) -> Usage:
        """Return the usage to charge for a stream that ended early.

        The output is at least typical, because reasoning can be hidden, and some providers finish the answer.
        """
        typical = self.typical(demand)
        reported = partial.reported or Usage()
        output = max(partial.output_tokens, typical.output_tokens)
        if demand.output_limit is not None:
            output = min(output, demand.choices * demand.output_limit)
        known = reported if reported.input_tokens else typical
        return replace(known, output_tokens=max(output, reported.output_tokens))

    def worst_input(self, demand: Demand) -> int:
        """Return the input tokens to reserve money for. Each file counts at least as the largest image."""
        files = demand.files * largest_image(demand.model) if demand.files else 0
        return demand.input_bound + files + self._hidden(demand)

    def record(self, demand: Demand, usage: Usage) -> None:
        """Add a finished call to the history."""
        output = -(-usage.output_tokens // demand.choices)
        self._outputs.append(output)
        self._typical_outputs.append(output)
        self._inputs[demand.marks_cache].append(usage)
        if usage.reference:
            remember_context(usage)
        if demand.opaque:
            self._hidden_inputs.append(max(0, usage.input_tokens - demand.input_tokens))

    def _input(self, demand: Demand) -> Usage:
        """Return the expected input, with the shares that recent calls read from the cache and wrote to it."""
        tokens = demand.input_tokens + self._hidden(demand)
        recent = self._inputs[demand.marks_cache].copy()
        total = max(1, sum(usage.input_tokens for usage in recent))
        written = tokens * sum(usage.cache_write_tokens for usage in recent) // total
        return Usage(
            input_tokens=tokens,
            cache_read_tokens=tokens * sum(usage.cache_read_tokens for usage in recent) // total,
            cache_write_tokens=written,
            cache_write_1h_tokens=written if demand.long_cache else 0,
            cache_write_12h_tokens=written if demand.cache_12h and not demand.long_cache else 0,
            variant=demand.variant,
        )

    def _hidden(self, demand: Demand) -> int:
        return max(self._hidden_inputs) if demand.opaque else 0


def remember_context(usage: Usage) -> None:
    """Note the input and output tokens of a response, all of which are input of a request that continues it."""
    _tokens[hash(usage.reference)] = usage.input_tokens + usage.output_tokens
    if len(_tokens) > RESPONSES_MAX:
        _tokens.popitem(last=False)


def context_tokens(reference: str) -> int | None:
    """Return the tokens of a response, or None if this process has not seen it or has forgotten it."""
    return _tokens.get(hash(reference))
