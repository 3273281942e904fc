"""What a model's name tells: its entry in `models=` and `prices=`, its largest output, and the tokens of one image.

`llm.json` specifies the two tables for both SDKs. The first pattern that occurs in a model's name decides. Where a
family's models or providers differ, its row has the highest value.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache

_DATE = re.compile(r"(-20[0-9]{2}-[01][0-9]-[0-3][0-9]|[-@]20[0-9]{2}[01][0-9][0-3][0-9])\Z")

_OUTPUTS = (
    (r"gpt-4(-turbo|-[0-9]{4}|$)", 8_192),
    (r"gpt-4o|gpt-audio|gpt-5[0-9.]*-chat", 16_384),
    (r"gpt-4\.1", 32_768),
    (r"gpt-5-pro", 272_000),
    (r"(^|[/:])o[134](-|$)", 100_000),
    (r"claude-opus-4([-.][01]\b|[-@]2025|$)", 32_000),
    (r"claude-(haiku|sonnet|opus)-4[-.]5", 64_000),
    (r"gemini-(2\.5-flash|3-pro)-image", 32_768),
    (r"gemini-[23]", 65_536),
    (r"gemini-(4|helium)|kimi-k3", 1_048_576),
    (r"nova-(micro|lite|pro|premier)", 10_000),
    (r"gpt-oss|glm-|minimax-|moonshot-v1|muse-|ergo-|openai\.gpt-6", 131_072),
    (r"deepseek-(v3\.2|v4|flash)", 393_216),
    (r"stral|kimi-k2|grok-(code|build-0)", 262_144),
    (r"grok-4\.[5-7]", 524_288),
    (r"grok-", 1_000_000),
    (r"", 128_000),
)
_IMAGES = (
    (r"gpt-4o-mini", 48_169),
    (r"claude|gemini|gpt-4o", 4_784),
    (r"gpt-(4|5($|-|\.[1-5]))", 12_000),
    (r"", 36_000),
)


def find_entry[T](entries: Mapping[str, T], *models: str) -> T | None:
    """Return the first exact entry for these names, or else the first for a name without its snapshot date."""
    for model in models:
        if model in entries:
            return entries[model]
    if entries:
        for model in models:
            if (name := undated(model)) in entries:
                return entries[name]
    return None


def undated(model: str) -> str:
    """Return a model's name without the date of its snapshot."""
    return _DATE.sub("", model)


@lru_cache(maxsize=1024)
def largest_output(model: str) -> int:
    """Return the most output tokens of one choice, including reasoning, if the request sets no limit."""
    return next(tokens for pattern, tokens in _OUTPUTS if re.search(pattern, model.lower()))


def largest_image(model: str) -> int:
    """Return the most input tokens of one image. Providers shrink or reject a larger one."""
    return next(tokens for pattern, tokens in _IMAGES if re.search(pattern, model.lower()))
