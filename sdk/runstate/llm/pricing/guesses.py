"""Name what makes a price a guess, and say how the user can make it exact.

The names go into `Price.unpriced`, beside those of tools and quantities. Most have the form `what=value`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping

OPTIONS = ("inference_geo", "service_tier", "speed")

_STANDARD = ("default", "auto", "standard", "standard_only", "on_demand", "unspecified", "global", "not_available")
_OPENAI_REGION = re.compile(r"https://([^./]+)\.api\.openai\.com/")
_VERTEX_LOCATION = re.compile(r"/locations/([^/]+)/")
_VERTEX = re.compile(r"aiplatform\.|/locations/|/publishers/")


def options_of(variant: Mapping[str, str]) -> str:
    """Return the options that are not standard, as they follow a model's name in `prices=`, or "" if all are."""
    if not variant:
        return ""
    return " ".join(sorted(f"{name}={value}" for name, value in variant.items() if value not in _STANDARD))


def host_of(url: str | None) -> str:
    """Return the name for a provider that is only inferred. A call that is metered by hand has no URL."""
    # An IPv6 address has no brackets here, so it is not parsed as a URL.
    return f"host={url.split('/')[2].strip('[]') if url else 'unknown'}"


def surcharges(url: str, provider: str, model: str, *, audio: bool) -> list[str]:
    """Return why the list's price of a model does not hold at this URL. `provider` and `model` are the list's IDs."""
    if region := _OPENAI_REGION.match(url):
        return [f"region={region[1]}"]
    if provider != "google" or not _VERTEX.search(url):
        return []
    # Claude costs more in every region, and other models in a multi-region, such as `eu`.
    location = found[1] if (found := _VERTEX_LOCATION.search(url)) else "global"
    if location != "global" and ("claude" in model or "-" not in location):
        return [f"region={location}"]
    # Gemini's own API serves these with newer models, whose rates the list has for both.
    return ["platform=vertex"] if model == "gemini-2.5-pro" or (audio and model == "gemini-2.5-flash") else []


def own_prices(entry: str) -> str:
    """Return the words that ask for an entry in `prices=`. With its rates filled in, it is both Python and JSON."""
    rates = '{"input": ..., "output": ..., "cache_read": ...}'
    return f"prices={{{json.dumps(entry, ensure_ascii=False)}: {rates}}} to the meter, in dollars per million tokens"


def remedy_for(name: str, model: str) -> str | None:
    """Return the sentence that says how to price `name` in a call of `model`, or None if no option can."""
    what, _, value = name.partition("=")
    if what in ("cache_read", "cache_write", "cache_write_1h", "cache_write_12h", "long_context"):
        return f'Add "{what}" to the model\'s entry in prices='
    entry = value if what == "model" else f"{model} {name}" if what in OPTIONS else model
    own = own_prices(entry)
    if what == "host":
        return f"If the call is billed at a listed provider's prices, name it with provider=. Otherwise pass {own}"
    return f"Pass {own}" if value else None
