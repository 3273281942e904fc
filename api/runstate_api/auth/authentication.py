"""Turn the Authorization header of a request into an actor.

The secret goes no further than this module. The actor is its SHA-256, by which the state machine identifies keys.
Whether the key exists and what it may do is checked later, after a ReadIndex or when the operation is applied.
"""

from hashlib import sha256

from runstate_api.auth.credentials import Credentials
from runstate_statemachine.schema.errors import UNAUTHENTICATED, ApiError
from runstate_statemachine.schema.log_entry import OPERATOR


class Authenticator:
    """Identifies callers. `credentials` supplies the operator keys, which can change at run time."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    def actor(self, header: str | None) -> bytes:
        """Return the actor for an Authorization header. Raises UNAUTHENTICATED if it has no bearer key."""
        if header is None:
            raise ApiError(UNAUTHENTICATED, "missing API key; send the header Authorization: Bearer KEY")
        if header[:7].lower() != "bearer ":
            raise ApiError(UNAUTHENTICATED, "the Authorization header must have the form: Bearer KEY")
        secret = header[7:].strip()
        if not secret:
            raise ApiError(UNAUTHENTICATED, "the Authorization header has no key after Bearer")
        actor = sha256(secret.encode("utf-8", "surrogateescape")).digest()
        # The lookup compares digests, which a caller cannot choose byte by byte, so its timing reveals nothing.
        if actor in self._credentials.operators:
            return OPERATOR
        return actor
