"""The work that a durable job submits to any pool belongs to that job. That of a plain thread is refused."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, step, testing, use
from runstate.durable.engine import gate
from runstate.durable.state.routines import ROUTINE
from tests.sdk.durable.history.old_histories import OldHistory
from tests.sdk.durable.scene import define, wait_for
from tests.sdk.support.workers import serving


def run_tool(tool, **arguments):
    """Act like a framework that runs each tool in its own pool, and shows errors only to the model."""
    with ThreadPoolExecutor(1) as pool:
        try:
            return pool.submit(tool, **arguments).result()
        except Exception as error:
            return f"error: {error}"


def test_a_tool_in_a_frameworks_pool_waits_and_is_not_repeated_after_a_failure(scene):
    @step
    def notify(order):
        scene.effects.append("email")
        return "sent"

    @step
    def refund(order):
        scene.effects.append(f"refund {runstate.receive('approval')}")
        return "refunded"

    def solve(order):
        replies = [run_tool(notify, order=order), run_tool(refund, order=order)]
        if scene.first_time("reply"):
            raise ConnectionError("the ticket system is down")
        return replies

    scene.job = define(scene.client, scene.name, solve).send("order-17")
    scene.pause()
    scene.job.send("approval", 12)
    assert scene.finish() == ["sent", "refunded"]
    assert scene.effects == ["email", "refund 12"]


def cancel_each(pool, futures):
    for future in futures:
        future.cancel()


def shut_down(pool, futures):
    pool.shutdown(wait=False, cancel_futures=True)


@pytest.mark.parametrize("cancel", [cancel_each, shut_down])
@pytest.mark.parametrize("replay_cancels", ["earlier", "later"])
def test_a_replay_cancels_the_same_work_as_the_first_run(scene, cancel, replay_cancels):
    has_cancelled = threading.Event()

    @step
    def fetch(page):
        scene.effects.append(page)
        if page == 1:
            has_cancelled.wait(HANG_SECONDS)

    def solve(_):
        has_cancelled.clear()
        is_replay = not scene.first_time("pass")

        def work(page):
            if is_replay and replay_cancels == "earlier":
                has_cancelled.wait(HANG_SECONDS)
            fetch(page)

        with ThreadPoolExecutor(1) as pool:
            futures = [pool.submit(work, page) for page in range(4)]
            if not is_replay:
                wait_for(lambda: 1 in scene.effects)
            elif replay_cancels == "later":
                futures[1].result()
                time.sleep(0.05)  # in which the pool's thread takes the next page
            cancel(pool, futures)
            has_cancelled.set()
        runstate.receive("approval")
        return [future.cancelled() for future in futures]

    scene.job = define(scene.client, scene.name, solve).send("site")
    scene.pause()
    scene.job.send("approval", True)
    assert (scene.finish(), scene.effects) == ([False, False, True, True], [0, 1])


def test_work_that_an_error_has_cancelled_runs_in_the_retry_and_in_each_later_replay(scene):
    has_failed = threading.Event()

    @step
    def fetch(page):
        if page == 0 and scene.first_time("outage"):
            wait_for(lambda: 1 in scene.effects)
            raise ConnectionError("the site is down")
        scene.effects.append(page)
        has_failed.wait(HANG_SECONDS)  # so its outcome follows the cancellation
        return page

    def solve(_):
        with ThreadPoolExecutor(2) as pool:
            try:
                pages = list(pool.map(fetch, range(4)))
            finally:
                has_failed.set()
        runstate.receive("approval")
        return pages

    scene.job = define(scene.client, scene.name, solve, attempts=2).send("site")
    scene.pause()
    scene.job.send("approval", True)
    assert (scene.finish(), sorted(scene.effects)) == ([0, 1, 2, 3], [0, 1, 2, 3])


def test_without_thread_pools_a_replay_repeats_the_work_in_its_run(scene):
    note_run = step(lambda: scene.effects.append(scene.client.run_id()), name="note_run")

    def solve(_):
        run_tool(note_run)
        runstate.receive("approval")

    with use(request := scene.client.child(key="acme")):
        scene.job = define(scene.client, scene.name, solve, thread_pools=False).send("order-17")
    scene.pause()
    scene.job.send("approval", True)
    assert (scene.finish(), scene.effects) == (None, [request.run_id()] * 2)


def test_a_job_of_an_older_format_finds_the_results_of_its_pools_and_threads(scene):
    charge = scene.client.once(lambda: scene.effects.append("charge"), name=scene.name)
    notify = step(lambda: scene.effects.append("notify"), name="notify")

    def solve(_):
        run_tool(charge)
        run_tool(notify)
        (thread := threading.Thread(target=lambda: [charge(), notify()])).start()
        thread.join()
        return step(lambda: "new", name="reply")()

    charge()  # its pool has worked in the default run
    with use(scene.client.child(key="acme")):
        scene.job = define(scene.client, scene.name, solve).send("order-17")
    history = OldHistory(scene, 5)
    history.step("reply", "recorded")
    history.store()
    assert (scene.finish(), scene.effects) == ("recorded", ["charge", "notify", "notify"])


@pytest.mark.parametrize("call", ["step", "ask"])
def test_a_job_fails_for_good_if_its_plain_thread_needs_the_history(scene, call):
    def tool():
        with pytest.raises(runstate.NonRetryableError):
            step(scene.effects.append, name="charge")("charge") if call == "step" else runstate.ask("Refund?")

    def solve(_):
        scene.effects.append("attempt")
        (thread := threading.Thread(target=tool)).start()
        thread.join()

    scene.job = define(scene.client, scene.name, solve).send("order-17")
    assert ("was refused, because its thread" in scene.finish(), scene.effects) == (True, ["attempt"])


def test_a_shared_pool_keeps_no_job_in_its_thread(scene):
    with ThreadPoolExecutor(1) as pool:

        def job_id(_):
            return pool.submit(runstate.context).result().job_id

        scene.job = define(scene.client, scene.name, job_id).send("order-17")
        assert scene.finish() == scene.job.id
        assert pool.submit(runstate.context).result() is None


@pytest.mark.parametrize("durable", [True, False])
def test_background_work_finishes_after_its_job_and_its_request(scene, durable):
    has_ended = threading.Event()
    threads = []
    index = step(scene.client.budget(scene.name, scene.effects.append, reserve="0.01", limit=5), name="index")

    def later(what):
        has_ended.wait(HANG_SECONDS)
        index(what)

    def solve(_):
        pool.submit(later, "pool")
        threads.append(threading.Thread(target=later, args=["thread"]))
        threads[0].start()

    with ThreadPoolExecutor(1) as pool:
        with use(request := scene.client.child(key="acme")):
            scene.job = scene.client.queue(scene.name, solve, durable=durable).send("order-17")
        assert scene.finish() is None
        request.finish()
        has_ended.set()
    threads[0].join()
    assert sorted(scene.effects) == ["pool", "thread"]


def test_background_work_gets_no_once_result_of_another_customer(scene):
    invoices = scene.client.once(lambda db: db, name=scene.name, ignore=["db"])
    has_ended = threading.Event()
    pages = []

    def later(customer):
        has_ended.wait(HANG_SECONDS)
        return invoices(customer)

    with ThreadPoolExecutor(1) as pool:
        queue = define(scene.client, scene.name, lambda customer: pages.append(pool.submit(later, customer)))
        with serving(scene.client):
            for customer in ["acme", "globex"]:
                with use(scene.client.child(key=customer)):
                    queue(customer)
        has_ended.set()
    assert [page.result() for page in pages] == ["acme", "globex"]


def test_a_background_step_runs_if_its_job_ends_just_before_the_gate(scene, monkeypatch):
    is_at_gate = threading.Event()
    has_ended = threading.Event()
    confirm = gate._confirm
    audits = []

    async def confirm_late(call):
        is_at_gate.set()
        has_ended.wait(HANG_SECONDS)
        await confirm(call)

    def solve(_):
        audits.append(pool.submit(step(str.upper, name="audit"), "audit"))
        is_at_gate.wait(HANG_SECONDS)

    monkeypatch.setattr(gate, "_confirm", confirm_late)
    with ThreadPoolExecutor(1) as pool:
        scene.job = define(scene.client, scene.name, solve).send("order-17")
        assert scene.finish() is None
        has_ended.set()
    assert audits[0].result() == "AUDIT"


def test_an_unfinished_step_that_outlives_its_handler_repeats_no_recorded_step(scene):
    is_running_again = threading.Event()
    act = step(scene.effects.append, name="act")

    @step
    def fulfil():
        if scene.first_time("stock"):
            act("charge")
            raise runstate.RetryLater(0)
        end = ROUTINE.get().execution.end
        is_running_again.set()
        wait_for(lambda: end.has_succeeded)
        act("charge")
        act("ship")

    def solve(_):
        work = pool.submit(fulfil)
        if scene.first_time("start"):
            work.result()
        is_running_again.wait(HANG_SECONDS)

    with ThreadPoolExecutor(1) as pool:
        scene.job = define(scene.client, scene.name, solve).send("order-17")
        assert scene.finish() is None
    assert scene.effects == ["charge", "ship"]


def test_the_work_of_a_failed_job_is_interrupted(scene):
    has_ended = threading.Event()
    charges = []

    def charge():
        has_ended.wait(HANG_SECONDS)
        step(scene.effects.append, name="charge")("charge")

    def solve(_):
        charges.append(pool.submit(charge))
        raise runstate.NonRetryableError("a bug")

    with ThreadPoolExecutor(1) as pool:
        scene.job = define(scene.client, scene.name, solve).send("order-17")
        assert "a bug" in scene.finish()
        has_ended.set()
    assert (type(charges[0].exception()).__name__, scene.effects) == ("Interrupted", [])


def test_a_pool_works_for_the_job_of_a_unit_test():
    with testing.job(answers=[True]):
        assert run_tool(runstate.ask, question="Refund?") is True


def test_thread_pools_is_a_flag_of_a_durable_queue(client):
    with pytest.raises(ConfigError, match="thread_pools: has no effect without durable=True"):
        client.queue("tickets", print, thread_pools=True)
    with pytest.raises(ConfigError, match="thread_pools: must be True or False"):
        client.agent("tickets", print, thread_pools="all")
