"""Fixtures of the SDK tests. Each file gets its own in-memory server, and a real cluster if it asks for one."""

from collections.abc import Callable, Iterator

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.waiting import HANG_SECONDS
from runstate._core.runtime import clock
from runstate._core.runtime.loop import private_loop
from runstate._core.transport import endpoints
from runstate.testing import Server, server
from tests.integration.conftest import pytest_runtest_makereport as pytest_runtest_makereport
from tests.sdk.support.settings import space_of
from tests.sdk.support.timers import long_timers as long_timers
from tests.sdk.support.timers import make_advanceable


@pytest.fixture(scope="module")
def memory_server() -> Iterator[Server]:
    """A server with a virtual clock, for tests that involve no failover."""
    with server() as made:
        yield made


@pytest.fixture(scope="module")
def shared_space(memory_server: Server) -> Space:
    """The space of `memory_server`, with all permissions."""
    return space_of(memory_server)


@pytest.fixture(scope="module")
def cluster_space(shared_cluster: Cluster) -> Space:
    """A space on three real nodes, with all permissions."""
    return shared_cluster.space()


@pytest.fixture
def short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry a failed request after milliseconds."""
    monkeypatch.setattr(endpoints, "BACKOFF_MIN_SECONDS", 0.001)


@pytest.fixture
def long_close(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a closing client or consumer finish its clean-up. A test that closes one during an outage would be slow."""
    monkeypatch.setattr("runstate._core.session.session.CLOSE_SECONDS", HANG_SECONDS)
    monkeypatch.setattr("runstate.queues.worker.consumer.CANCEL_GRACE_SECONDS", HANG_SECONDS)


@pytest.fixture
def advance_client(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that moves the lease clock of this process forward by some seconds, until the test ends."""

    def advance(seconds: float) -> None:
        now = clock.now
        monkeypatch.setattr(clock, "now", lambda: now() + seconds)

    return advance


@pytest.fixture
def advance_loop(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Like `advance_client`, for the clock of the SDK's request timeouts and retries."""
    return make_advanceable(private_loop().loop, monkeypatch)
