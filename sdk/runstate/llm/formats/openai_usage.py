"""The `usage` object of OpenAI's APIs, with the additions of compatible servers."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

from runstate._core.values import money
from runstate.errors import ConfigError
from runstate.llm.formats.base import price_variant
from runstate.llm.formats.fields import Json, at, count_at, object_at, objects_at, text_at, unknown_quantities
from runstate.llm.usage import Outcome, Usage

TICKS_PER_DOLLAR = 10**10  # xAI's unit

_KNOWN = re.compile(
    r"(prompt|completion|input|output|total|reasoning|cached|num_cached|prompt_cache_(hit|miss))_tokens"
    r"|cache_(read|creation)_input_tokens"
    r"|(prompt|completion|input|output)_tokens_details"
    r"\.(text|audio|image|video|reasoning|cached|cache_write|cache_creation|(accepted|rejected)_prediction)_tokens"
    r"|(prompt|input)_tokens_details\.cache_write_tokens_details\.ttl_(30m|12h)_tokens"
    r"|(estimated_)?cost(_details|_in_usd_ticks)?|.*(_time|_ms|_per_sec|_per_second)|time_.*"
)


def read_usage(usage: Json, **fields: Any) -> Usage:
    """Return the tokens in a `usage` object. `fields` are further fields of the result."""
    sent, received = ("prompt", "completion") if "prompt_tokens" in usage else ("input", "output")
    inputs = count_at(usage, f"{sent}_tokens")
    # Some compatible servers count reasoning tokens only in the total.
    outputs = max(count_at(usage, f"{received}_tokens"), count_at(usage, "total_tokens") - inputs)
    given = object_at(usage, f"{sent}_tokens_details")
    made = object_at(usage, f"{received}_tokens_details")
    aliases = ("cached_tokens", "num_cached_tokens", "prompt_cache_hit_tokens", "cache_read_input_tokens")
    read = min(inputs, max(count_at(given, "cached_tokens"), *(count_at(usage, name) for name in aliases)))
    writes = count_at(given, "cache_write_tokens"), count_at(given, "cache_creation_tokens")
    written = min(inputs - read, max(*writes, count_at(usage, "cache_creation_input_tokens")))
    audio_in = min(inputs - read - written, count_at(given, "audio_tokens"))
    audio_out = min(outputs, count_at(made, "audio_tokens"))
    return Usage(
        input_tokens=inputs,
        output_tokens=outputs,
        cache_read_tokens=read,
        cache_write_tokens=written,
        cache_write_12h_tokens=min(written, count_at(given, "cache_write_tokens_details", "ttl_12h_tokens")),
        input_audio_tokens=audio_in,
        input_image_tokens=min(inputs - read - written - audio_in, count_at(given, "image_tokens")),
        output_audio_tokens=audio_out,
        output_image_tokens=min(outputs - audio_out, count_at(made, "image_tokens")),
        unpriced=(*unknown_quantities(usage, _KNOWN), *fields.pop("unpriced", ())),
        **fields,
    )


def read_outcome(response: Json, **fields: Any) -> Outcome | None:
    """Return the outcome of a response, or None if it does not report what it used."""
    reported = object_at(response, "usage")
    model = text_at(response, "model") or None
    variant = price_variant(response, reported)
    usage = read_usage(reported, model=model, variant=variant, **fields)
    cost = reported_cost(reported)
    if usage.input_tokens or usage.output_tokens or cost:
        return Outcome(usage, cost)
    return Outcome(usage) if _ran_no_model(response) and not (usage.total().counts() or usage.unpriced) else None


def _ran_no_model(response: Json) -> bool:
    """Return whether a usage of zero is true, as when a program calls its next tool. A gateway may just not count."""
    return (
        response.get("status") == "completed"
        and at(response, "usage", "input_tokens") == at(response, "usage", "output_tokens") == 0
        and all(
            item.get("type") == "program_output" or at(item, "caller", "type") == "program"
            for item in objects_at(response, "output")
        )
    )


def reported_cost(usage: Json) -> int | None:
    """Return what the provider says that it bills, or None."""
    if ticks := count_at(usage, "cost_in_usd_ticks"):
        return ticks * money.parse(1, "cost") // TICKS_PER_DOLLAR
    cost = _dollars(usage.get("cost"))
    if cost is None:
        return _dollars(at(usage, "cost", "total_cost"))  # Perplexity
    if usage.get("is_byok") is True:  # OpenRouter bills only its fee, and the user's own provider the rest
        upstream = _dollars(at(usage, "cost_details", "upstream_inference_cost"))
        return None if upstream is None else cost + upstream
    # A gateway may report 0 for a model that it cannot price. OpenRouter, which sends `is_byok`, means that it is free.
    return cost if cost or "is_byok" in usage else None


def _dollars(value: Any) -> int | None:
    if isinstance(value, (int, float)):
        with suppress(ConfigError):
            return money.parse(value, "cost")
    return None
