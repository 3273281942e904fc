"""Tests for the async and blocking run handles."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from chaos.harness.cluster import Space
from runstate import (
    AsyncRunstate,
    AuthenticationError,
    ConfigError,
    NotFoundError,
    Runstate,
    ScopeCancelledError,
    ValidationError,
)
from tests.sdk.support.settings import options


def test_child_runs_end_with_their_parent(shared_space: Space) -> None:
    async def main() -> None:
        async with AsyncRunstate(**options(shared_space)) as client:
            deadline = datetime.now(UTC) + timedelta(hours=1)
            run = await client.scopes.create(name="nightly", deadline=deadline, child_limit=5)
            part = await run.child(name="crawl")
            inner = await client.scopes.create(parent_id=part.id)
            status = await part.status()
            assert (status["name"], status["parentId"], status["effective"]) == ("crawl", run.id, "ACTIVE")
            assert (await run.status())["deadline"] == deadline.isoformat(timespec="milliseconds").replace(
                "+00:00", "Z"
            )
            assert (await part.complete())["storedState"] == "COMPLETED"
            assert (await part.cancel())["storedState"] == "COMPLETED"
            assert (await client.scope(inner.id).status())["effective"] == "COMPLETED"
            assert (await run.cancel())["effective"] == "CANCELLED"
            with pytest.raises(ScopeCancelledError):
                await run.child()

    asyncio.run(main())


def test_a_run_is_joined_by_name(shared_space: Space) -> None:
    with Runstate(**options(shared_space)) as client:
        run = client.scopes.join("daily/ü %")
        assert client.scopes.join("daily/ü %").id == run.id
        assert run.status()["name"] == "daily/ü %"
        run.complete()
        fresh = client.scopes.join("daily/ü %", deadline="2999-01-01T00:00:00Z")
        assert fresh.id != run.id
        assert fresh.child(name="c", child_limit=1, deadline="2998-01-01T00:00:00Z").status()["parentId"] == fresh.id
        assert fresh.cancel()["storedState"] == "CANCELLED"


def test_with_space_sends_requests_to_the_other_space(shared_space: Space) -> None:
    with Runstate(**options(shared_space)) as client:
        view = client.with_space("spc_other")
        assert (view.space_id, client.space_id) == ("spc_other", shared_space.id)
        with pytest.raises(AuthenticationError) as caught:
            view.scopes.create()
        assert caught.value.code == "FORBIDDEN"
        view.close()
        assert client.scopes.create().id

    async def main() -> None:
        async with AsyncRunstate(**options(shared_space)) as client:
            view = client.with_space("spc_other")
            with pytest.raises(AuthenticationError):
                await view.scope("scp_1").status()

    asyncio.run(main())


def test_errors_name_the_invalid_argument(shared_space: Space) -> None:
    with Runstate(**options(shared_space)) as client:
        with pytest.raises(NotFoundError):
            client.scope("scp_none").status()
        with pytest.raises(ValidationError, match="childLimit"):
            client.scopes.create(child_limit=-1)
        with pytest.raises(ConfigError, match="time zone"):
            client.scopes.create(deadline=datetime(2030, 1, 1))
        with pytest.raises(ValidationError, match="surrogate"):
            client.scopes.join("\ud800")
        with pytest.raises(ValidationError, match="surrogate"):
            client.scopes.create(name="\ud800")
    with Runstate(**options(shared_space, api_key="rsk_wrong")) as client:
        with pytest.raises(AuthenticationError) as caught:
            client.scopes.create()
        assert (caught.value.code, caught.value.status) == ("UNAUTHENTICATED", 401)
        assert caught.value.request_id
