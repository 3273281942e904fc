"""Turning the Authorization header into an actor."""

from __future__ import annotations

from hashlib import sha256

import pytest

from runstate_api.auth.authentication import Authenticator
from runstate_api.auth.credentials import Credentials
from runstate_statemachine.schema.errors import UNAUTHENTICATED, ApiError
from runstate_statemachine.schema.log_entry import OPERATOR

KEY = "rsop_0123456789abcdef"


def digest(secret: str) -> bytes:
    return sha256(secret.encode()).digest()


def test_a_key_becomes_its_digest() -> None:
    assert Authenticator(Credentials()).actor("Bearer secret") == digest("secret")
    assert Authenticator(Credentials()).actor("bearer   secret ") == digest("secret")
    assert Authenticator(Credentials(frozenset({digest(KEY)}))).actor(f"Bearer {KEY}x") == digest(f"{KEY}x")


def test_operator_key_identifies_the_operator_only_if_configured() -> None:
    assert Authenticator(Credentials(frozenset({digest(KEY)}))).actor(f"Bearer {KEY}") == OPERATOR
    assert Authenticator(Credentials()).actor(f"Bearer {KEY}") == digest(KEY)


def test_key_with_arbitrary_bytes_is_hashed() -> None:
    assert len(Authenticator(Credentials()).actor("Bearer \udcff\u00e9")) == 32


@pytest.mark.parametrize("header", [None, "", "secret", "Basic secret", "Bearer", "Bearer ", "Bearer    "])
def test_missing_bearer_key_is_unauthenticated(header: str | None) -> None:
    with pytest.raises(ApiError) as refused:
        Authenticator(Credentials()).actor(header)
    assert refused.value.error is UNAUTHENTICATED
