"""Who asks: the credential of a request as the machine's actor.

A key's secret goes no further than this file; what leaves it is the secret's SHA-256, by which the machine knows keys.
Whether that key exists and what it may do is judged behind a read index or by apply, never here.
"""

from __future__ import annotations

from hashlib import sha256

from runstate_api.auth.credentials import Credentials
from runstate_statemachine.schema.errors import UNAUTHENTICATED, ApiError
from runstate_statemachine.schema.log_entry import OPERATOR


class Authenticator:
    """credentials: which keys are an operator's; they change while it runs."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    def actor(self, header: str | None) -> bytes:
        """The actor that an Authorization header makes. Raises UNAUTHENTICATED when it holds no bearer key."""
        if header is None:
            raise ApiError(UNAUTHENTICATED, "the call needs a key: send Authorization: Bearer KEY")
        if header[:7].lower() != "bearer ":
            raise ApiError(UNAUTHENTICATED, "the Authorization header must read: Bearer KEY")
        secret = header[7:].strip()
        if not secret:
            raise ApiError(UNAUTHENTICATED, "the Authorization header has no key behind Bearer")
        actor = sha256(secret.encode("utf-8", "surrogateescape")).digest()
        # Digests are looked up, which nobody can choose byte by byte: how long it takes tells nothing of a key.
        if actor in self._credentials.operators:
            return OPERATOR
        return actor
