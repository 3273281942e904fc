"""Node selection and backoff."""

import asyncio
from collections.abc import Callable

import pytest

from runstate._core.transport.endpoints import BACKOFF_MAX_SECONDS, Endpoint, Endpoints

URLS = ["http://one:1", "http://two:2", "http://three:3/behind"]


class Clock(asyncio.SelectorEventLoop):
    """A loop whose time a test sets."""

    now = 1000.0

    def time(self) -> float:
        return self.now


def at_a_set_time(check: Callable[[Clock], None]) -> None:
    loop = Clock()

    async def run() -> None:
        check(loop)

    try:
        loop.run_until_complete(run())
    finally:
        loop.close()


def test_the_leader_is_preferred_under_any_spelling_of_its_url() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS)
        first, second, third = endpoints.all
        assert endpoints.pick([]) is first
        endpoints.record_success(first, "http://two:2/")
        assert endpoints.pick([]) is second
        endpoints.record_success(second, "HTTP://three:3")
        assert endpoints.pick([]) is third
        endpoints.record_success(third, "http://elsewhere:9")  # a name that only the nodes can resolve
        endpoints.record_success(third, None)
        assert endpoints.pick([]) is third

    at_a_set_time(check)


def test_backoff_grows_with_failures_and_resets_on_success() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS)
        first, second, _ = endpoints.all
        rests = []
        for _ in range(12):
            clock.now = max(clock.now, first.backoff_until)
            endpoints.record_failure(first)
            rests.append(first.backoff_until - clock.now)
        assert rests[0] < 0.2 < rests[3] < rests[11] <= BACKOFF_MAX_SECONDS * 1.25
        endpoints.record_success(second, "http://one:1")  # this node still reports the old leader
        assert endpoints.pick([]) is second
        clock.now = first.backoff_until
        endpoints.record_success(second, "http://one:1")
        assert endpoints.pick([]) is first
        endpoints.record_success(first, "http://one:1")
        endpoints.record_failure(first)
        assert first.backoff_until - clock.now < 0.2

    at_a_set_time(check)


def test_failed_node_is_not_preferred_again_when_its_backoff_ends() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS)
        first = endpoints.all[0]
        endpoints.record_failure(first)
        clock.now += 10
        assert endpoints.pick([]) is not first

    at_a_set_time(check)


def test_clients_spread_over_the_followers_again_after_a_node_returns() -> None:
    def check(loop: Clock) -> None:
        def count_at_second_node() -> int:
            return sum(client.pick_follower() is client.all[1] for client in clients)

        clients = [Endpoints(URLS) for _ in range(300)]
        for client in clients:
            client.record_success(client.all[0], URLS[0])
            client.record_failure(client.all[1])
        assert count_at_second_node() == 0
        loop.now += 50
        assert count_at_second_node() == 0
        loop.now += 70
        assert 90 < count_at_second_node() < 210

    at_a_set_time(check)


def test_concurrent_failures_of_a_node_count_once() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS)
        for _ in range(32):
            endpoints.record_failure(endpoints.all[0])
        assert 0 < endpoints.all[0].backoff_until - clock.now < 0.2

    at_a_set_time(check)


def test_round_tries_each_endpoint_once() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS)
        tried: list[Endpoint] = []
        while (endpoint := endpoints.pick(tried)) is not None:
            tried.append(endpoint)
            endpoints.record_failure(endpoint)
        assert sorted(one.url for one in tried) == sorted(URLS)
        assert 0 < endpoints.backoff_seconds() < 0.2

    at_a_set_time(check)


def test_retry_after_is_obeyed_while_another_node_is_available() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS)
        first, second, third = endpoints.all
        endpoints.record_failure(first, retry_after=20.0)
        assert first.backoff_until == clock.now + 20.0
        endpoints.record_failure(second, retry_after=5.0)
        assert endpoints.pick([]) is third
        endpoints.record_failure(third, retry_after=9.0)
        assert endpoints.pick([third]) is None
        assert endpoints.backoff_seconds() == 5.0
        clock.now += endpoints.backoff_seconds()
        assert endpoints.pick([]) is second

    at_a_set_time(check)


@pytest.mark.parametrize("count", [1, 3])
def test_earliest_backoff_is_picked_when_all_nodes_back_off(count: int) -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS[:count])
        for endpoint in endpoints.all:
            endpoints.record_failure(endpoint, retry_after=10.0)
        endpoints.all[-1].backoff_until -= 5.0
        assert endpoints.pick([]) is endpoints.all[-1]

    at_a_set_time(check)


def test_the_backoff_stays_bounded_after_hours_of_failures() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS[:1])
        for _ in range(5_000):
            clock.now += 2 * BACKOFF_MAX_SECONDS
            endpoints.record_failure(endpoints.all[0])
        assert 0.75 * BACKOFF_MAX_SECONDS <= endpoints.backoff_seconds() <= 1.25 * BACKOFF_MAX_SECONDS

    at_a_set_time(check)
