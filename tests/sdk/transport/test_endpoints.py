"""Which node is asked, and when again."""

import asyncio
from collections.abc import Callable

import pytest

from runstate._transport.endpoints import LAST_SECONDS, Endpoint, Endpoints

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
        endpoints.answered(first, "http://two:2/")
        assert endpoints.pick([]) is second
        endpoints.answered(second, "HTTP://three:3")
        assert endpoints.pick([]) is third
        endpoints.answered(third, "http://elsewhere:9")  # a name that only the nodes know
        endpoints.answered(third, None)
        assert endpoints.pick([]) is third

    at_a_set_time(check)


def test_a_node_that_failed_rests_longer_each_time_and_is_forgiven_when_it_answers() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS)
        first, second, _ = endpoints.all
        rests = []
        for _ in range(12):
            clock.now = max(clock.now, first.rest_until)
            endpoints.failed(first)
            rests.append(first.rest_until - clock.now)
        assert rests[0] < 0.2 < rests[3] < rests[11] <= LAST_SECONDS * 1.25
        endpoints.answered(second, "http://one:1")  # which has not heard yet that the leader is gone
        assert endpoints.pick([]) is second
        clock.now = first.rest_until
        endpoints.answered(second, "http://one:1")
        assert endpoints.pick([]) is first
        endpoints.answered(first, "http://one:1")
        endpoints.failed(first)
        assert first.rest_until - clock.now < 0.2

    at_a_set_time(check)


def test_what_many_had_asked_when_a_node_failed_is_one_failure() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS)
        for _ in range(32):
            endpoints.failed(endpoints.all[0])
        assert 0 < endpoints.all[0].rest_until - clock.now < 0.2

    at_a_set_time(check)


def test_a_round_asks_everyone_that_has_rested_once_and_ends() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS)
        tried: list[Endpoint] = []
        while (endpoint := endpoints.pick(tried)) is not None:
            tried.append(endpoint)
            endpoints.failed(endpoint)
        assert sorted(one.url for one in tried) == sorted(URLS)
        assert 0 < endpoints.pause_seconds() < 0.2

    at_a_set_time(check)


def test_retry_after_is_obeyed_while_another_node_can_be_asked() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS)
        first, second, third = endpoints.all
        endpoints.failed(first, retry_after=20.0)
        assert first.rest_until == clock.now + 20.0
        endpoints.failed(second, retry_after=5.0)
        assert endpoints.pick([]) is third
        endpoints.failed(third, retry_after=9.0)
        assert endpoints.pick([third]) is None
        assert endpoints.pause_seconds() == 5.0
        clock.now += endpoints.pause_seconds()
        assert endpoints.pick([]) is second

    at_a_set_time(check)


@pytest.mark.parametrize("count", [1, 3])
def test_when_all_rest_the_one_whose_time_is_up_first_is_asked(count: int) -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS[:count])
        for endpoint in endpoints.all:
            endpoints.failed(endpoint, retry_after=10.0)
        endpoints.all[-1].rest_until -= 5.0
        assert endpoints.pick([]) is endpoints.all[-1]

    at_a_set_time(check)


def test_the_backoff_stays_bounded_after_hours_of_failures() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints(URLS[:1])
        for _ in range(5_000):
            clock.now += 2 * LAST_SECONDS
            endpoints.failed(endpoints.all[0])
        assert 0.75 * LAST_SECONDS <= endpoints.pause_seconds() <= 1.25 * LAST_SECONDS

    at_a_set_time(check)
