"""Parallel branches share a limiter, and take their results by position."""

import asyncio
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

import runstate
from runstate import step
from runstate.durable.engine import calls, turns
from runstate.durable.history.store import Store
from tests.sdk.durable.scene import STUCK, define, until

PAGES = [0, 1, 2, 3]
REORDERED = "in another order than the first time"


@pytest.fixture(autouse=True)
def _brief_patience(monkeypatch):
    monkeypatch.setattr(turns, "BRIEF_SECONDS", 0.02)


class Site:
    """Each of the `failing` pages fails at its first request."""

    def __init__(self, *failing):
        self.failing = failing
        self.requests = Counter()
        self.fetch = step(self._fetch, name="fetch")

    def serve(self, page):
        self.requests[page] += 1
        if page in self.failing and self.requests[page] == 1:
            raise ConnectionError(f"no page {page}")
        return page

    async def _fetch(self, page):
        await asyncio.sleep(0 if page in self.failing else 0.02)
        return self.serve(page)

    @property
    def has_repeated_only_failures(self):
        return self.requests == Counter([*PAGES, *self.failing])


async def limited(work, permits, order=PAGES, **options):
    """Return the results by page, of branches that ask for their permits in this `order`."""
    limiter = asyncio.Semaphore(permits)

    async def branch(page):
        async with limiter:
            return await work(page)

    tasks = {page: asyncio.ensure_future(branch(page)) for page in order}
    return await asyncio.gather(*map(tasks.get, sorted(order)), **options)


def raise_first(results):
    for error in (each for each in results if isinstance(each, Exception)):
        raise error
    return results


def raise_all(results):
    if errors := [each for each in results if isinstance(each, Exception)]:
        raise ExceptionGroup("the crawl has failed", errors)
    return results


# ---------------------------------------------------------------------- passing errors


@pytest.mark.parametrize("permits", [1, 2])
def test_the_permit_of_a_failed_step_starts_no_step_before_the_attempt_fails(scene, permits):
    site = Site(0)
    assert scene.run(lambda: limited(site.fetch, permits), attempts=2) == PAGES
    assert site.has_repeated_only_failures


@pytest.mark.parametrize("in_branch", [True, False], ids=["in a branch", "in the handler's task"])
def test_no_step_starts_while_an_error_is_being_written(scene, monkeypatch, in_branch):
    site = Site(0)
    write = Store._write
    slow_writes = []

    async def write_slowly(self, batch):
        if site.requests:
            slow_writes.append(batch)
            await asyncio.sleep(3 * calls.IDLE_SECONDS)
        await write(self, batch)

    async def fetch_later():
        await until(lambda: slow_writes)
        await site.fetch(1)

    async def crawl():
        async with asyncio.TaskGroup() as group:
            group.create_task(site.fetch(0))
            await (group.create_task(fetch_later()) if in_branch else fetch_later())

    monkeypatch.setattr(Store, "_write", write_slowly)
    scene.run(crawl, attempts=1)
    assert site.requests == {0: 1}


def test_the_permit_of_a_failed_sub_agent_sends_no_job_before_the_lead_fails(scene, agents):
    agents.failing.add("a")
    assert "a bug" in scene.run(lambda: limited(agents.queue, 1, ["a", "b"]), agent=True)
    assert agents.started == ["a"]
    agents.failing.clear()
    agents.queue.job(agents.ids["a"]).retry()
    scene.job.retry()
    assert scene.finish() == ["a", "b"]


def test_a_pool_lets_map_cancel_its_queued_work_after_an_error(scene):
    site = Site(0)
    fetch = step(site.serve, name="fetch")

    def crawl(_):
        with ThreadPoolExecutor(1) as pool:
            return list(pool.map(fetch, PAGES))

    scene.job = define(scene.client, scene.name, crawl, attempts=2).send("site")
    assert scene.finish() == PAGES
    assert site.has_repeated_only_failures


@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize("join", [raise_first, raise_all])
def test_one_outage_uses_one_attempt_although_every_branch_has_failed(scene, caplog, join, in_step):
    site = Site(*PAGES)

    async def crawl():
        return join(await limited(site.fetch, 2, return_exceptions=True))

    async def program():
        pages = await (step(crawl) if in_step else crawl)()
        await runstate.areceive("ok")
        return pages

    assert scene.restart(program, approve=True, attempts=2, **STUCK) == PAGES
    assert site.has_repeated_only_failures
    assert REORDERED not in caplog.text


def test_an_outage_that_lasts_uses_up_the_attempts(scene):
    @step
    async def fetch(page):
        scene.effects.append(runstate.context().attempt)
        raise ConnectionError("down")

    async def program():
        raise_first(await limited(fetch, 2, return_exceptions=True))

    assert "down" in scene.run(program, attempts=3)
    assert set(scene.effects) == {1, 2, 3}


def test_a_stall_makes_an_error_final_for_only_one_attempt(scene):
    site = Site(0)

    async def program():
        permits = 1 if runstate.context().attempt < 3 else 2
        return raise_first(await limited(site.fetch, permits, return_exceptions=True))

    assert scene.run(program, attempts=3, **STUCK) == PAGES


def test_a_passing_error_runs_again_although_a_later_one_is_final(scene):
    site = Site(0, 1)

    async def book():
        await asyncio.sleep(0.05)
        try:
            await site.fetch(1)
        except ConnectionError:
            await site.fetch(2)  # the clean-up
            if runstate.context().attempt == 1:
                raise

    async def program():
        return raise_all(await asyncio.gather(site.fetch(0), book(), return_exceptions=True))

    assert scene.run(program, attempts=3, **STUCK) == [0, None]
    assert site.requests == Counter([0, 0, 1, 2])


def test_a_clean_up_whose_model_call_always_differs_uses_up_the_attempts(scene):
    site = Site(1)

    async def book():
        try:
            await site.fetch(1)
        except ConnectionError:
            await site.fetch(2)
            await scene.ask("apology", f"number {sum(scene.paid)}")
            raise

    assert "no page 1" in scene.run(lambda: asyncio.gather(site.fetch(0), book()), attempts=2, **STUCK)
    assert sum(scene.paid) == 3  # two in the second attempt, before and after its restart


def test_an_error_that_one_permit_has_made_final_names_the_remedy(scene):
    site = Site(0)

    async def program():
        raise_first(await limited(site.fetch, 1, return_exceptions=True))

    assert "as under a limiter of one, take the permit inside the step" in scene.run(program, attempts=2, **STUCK)
    assert site.requests == Counter(PAGES)


# ---------------------------------------------------------------------- another order


@pytest.mark.parametrize("permits", [1, 2])
def test_recorded_calls_overtake_and_only_the_first_replay_warns(scene, caplog, permits):
    site = Site()

    async def program():
        pages = await limited(site.fetch, permits, PAGES[::-1] if scene.again else PAGES)
        await runstate.areceive("ok")
        if scene.first_time("restart"):
            raise runstate.RetryLater(0)
        return pages

    assert scene.restart(program, approve=True, attempts=1, **STUCK) == PAGES
    assert site.has_repeated_only_failures
    assert caplog.text.count(REORDERED) == 1


def test_a_replay_is_not_stuck_while_a_step_that_has_overtaken_is_running(scene):
    @step
    async def fetch(page):
        if page == 2:
            await scene.crash()
            await asyncio.sleep(1.5 * STUCK["replay_timeout"])
        return page

    async def program():
        crawl = asyncio.ensure_future(limited(fetch, 1, [2, 1, 0] if scene.again else [0, 1, 2]))
        await until(lambda: scene.again)
        await scene.act("a new call, which waits for the replay")
        return await crawl

    assert scene.restart(program, attempts=1, **STUCK) == [0, 1, 2]


def test_a_divergence_names_the_remedy_if_new_calls_hold_all_permits(scene):
    site = Site(0)

    async def program():
        await limited(site.fetch, 1, PAGES if runstate.context().attempt == 1 else PAGES[::-1])

    assert "may hold all its permits. Take the permit inside the step" in scene.run(program, **STUCK)
    assert site.requests == {0: 1}


def test_a_changed_call_never_overtakes(scene):
    async def program():
        await asyncio.gather(scene.act("pay 400" if scene.again else "pay 40"), scene.act("log"))
        await runstate.areceive("ok")

    assert "differs in: note" in scene.restart(program, approve=True, **STUCK)
    assert scene.effects == ["pay 40", "log", "|"]


def test_a_diverged_job_leaves_the_message_of_its_open_wait_unread(scene):
    async def program():
        if not scene.again:
            await asyncio.gather(scene.act("check"))
        scene.effects.append(await runstate.areceive("ok"))

    assert "It came to the wait for 'ok' instead" in scene.restart(program, approve=True, **STUCK)
    assert scene.effects == ["check", "|"]
