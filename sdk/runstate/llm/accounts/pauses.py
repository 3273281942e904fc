"""Choose the quotas that carry the pause of an HTTP call, so that a 429 does not hold back other providers.

A `meter.call` has no host, so it pauses the meter's own quotas.

A short delay usually comes from a limit per minute, which the models of a host may share. A long one comes from the
daily limit or the plan of one model and credential. Each call therefore acquires two keys, which never run short.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from urllib.parse import SplitResult, parse_qs

from runstate.llm.accounts.limits import ALL_PAUSES, Limit, Pause, cooldown_quota
from runstate.llm.formats.fields import object_at, parse, text_at
from runstate.llm.usage import Demand

BY_HOST = "llm:host:cooldown"
BY_MODEL = "llm:model:cooldown"
SHORT_SECONDS = 30
QUOTAS_PER_HOLD = 8

_READABLE_CHARACTERS = 400  # of a key, which can have 512
_CREDENTIAL_HEADERS = ("x-api-key", "api-key", "x-goog-api-key", "authorization")
_AWS_KEY_ID = re.compile(r"AWS4-.*?Credential=([^/]+)")  # the rest of a signature differs in each request
_JWT_CLAIMS = re.compile(r"Bearer [\w-]+\.([\w-]+)\.[\w-]+", re.ASCII)
_GOOGLE_TOKEN = "Bearer ya29."
_PROJECT = re.compile(r"/projects/[^/]+/")


def length_of(seconds: float) -> Pause:
    return "long" if seconds > SHORT_SECONDS else "short"


def credential_of(headers: Mapping[str, str], url: SplitResult) -> str:
    """Return what identifies the caller of a request to its provider, or "".

    Each process has its own short-lived token, so a token itself would let no two workers share a pause.
    """
    found = next(filter(None, map(headers.get, _CREDENTIAL_HEADERS)), "") or parse_qs(url.query).get("key", [""])[0]
    if key_id := _AWS_KEY_ID.match(found):
        return key_id[1]
    if found.startswith(_GOOGLE_TOKEN) and (project := _PROJECT.search(url.path)):
        return project[0]
    return _subject_of(found) or found


def _subject_of(authorization: str) -> str:
    """Return the issuer and the subject of a JWT, or ""."""
    if token := _JWT_CLAIMS.fullmatch(authorization):
        with suppress(ValueError):
            claims = object_at(parse(base64.urlsafe_b64decode(token[1] + "==")))
            if text_at(claims, "iss") and text_at(claims, "sub"):
                return f"{claims['iss']} {claims['sub']}"
    return ""


def keys_for(meter: str, space_id: str, demand: Demand, *, has_own_quota: bool) -> list[Limit]:
    """Return the keys of a call to a server, the narrowest first. A model with its own quota shares no pause."""
    host = f"{meter} {demand.server}"
    model = f"{host} {demand.model}"
    # The space and the meter are the salt, so equal credentials cannot be matched across them.
    digest = hashlib.sha256(f"{space_id} {model} {demand.credential}".encode(errors="replace")).hexdigest()
    model_key = f"{model[:_READABLE_CHARACTERS]} {digest[:16]}"
    if has_own_quota:
        return [cooldown_quota(BY_MODEL, model_key, ALL_PAUSES)]
    return [
        cooldown_quota(BY_MODEL, model_key, ("long",)),
        cooldown_quota(BY_HOST, host[:_READABLE_CHARACTERS], ("short",)),
    ]


def with_keys(limits: Sequence[Limit], keys: Sequence[Limit]) -> list[Limit]:
    """Move a call's pauses from the meter's quotas to these keys, if its hold has room for them."""
    if len(keys) + sum(limit.kind == "allowances" for limit in limits) > QUOTAS_PER_HOLD:
        return list(limits)
    return [*(limit.without_pauses for limit in limits), *keys]
