"""A job that a new build cannot replay waits for the build that began it."""

from dataclasses import dataclass

import pytest

import runstate
from runstate import ConfigError, TaskFailedError, step
from runstate.testing import server
from tests.sdk.durable.scene import wait_for
from tests.sdk.durable.test_steps import finish, pause
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("replay_clock", "short_stall")


@dataclass
class Receipt:
    currency: str


class Shop:
    """Deploys builds of a refund. Each has its own client, as a process would."""

    def __init__(self, server, name):
        self.server = server
        self.name = name
        self.effects = []

    def deploy(self, build, edit="", **options):
        def act(text):
            return step(lambda text: self.effects.append(text) or text, name="act")(text)

        def look_up(text) -> Receipt:
            return Receipt("EUR")

        def approve(order):
            if edit in ("error", "error in a step"):
                raise KeyError("no such tool")
            if edit == "decision":
                raise runstate.NonRetryableError("orders are closed")
            return runstate.ask(f"May I refund {order}?" if edit == "wording" else f"Refund {order}?")

        def refund(order):
            (step(look_up, name="act") if edit == "result's class" else act)(f"look up {order}")
            if edit == "new step":
                act(f"screen {order}")
            approved = step(approve, name="approve")(order) if order == "in a step" else approve(order)
            if edit == "error after the replay":
                raise TypeError("the old result has no amount")
            if edit == "broken step":
                step(lambda: 1 / 0, name="pay")()
            act(f"pay {order}")
            if edit == "error after its own step":
                raise ConnectionError("the mail server is down")
            return [build, approved]

        client = self.server.client(run=self.name, build=build, **options)
        self.queue = client.agent(self.name, refund, attempts=2, backoff=0, replay_timeout=0.2)
        return client

    def approved(self, client, order="A-1"):
        job = self.queue.send(order)
        pause(client, job)
        job.questions()[0].answer(True)
        return job


@pytest.fixture
def shop(name):
    with server() as started:
        yield Shop(started, name)


def wait_until_declined(client, caplog):
    with serving(client):
        wait_for(lambda: "waits for another build" in caplog.text)


@pytest.mark.parametrize(
    "edit", ["wording", "new step", "error", "error in a step", "result's class", "error after the replay"]
)
def test_old_build_finishes_the_job_that_a_new_one_declines(shop, edit, caplog):
    order = "in a step" if edit == "error in a step" else "A-1"
    job = shop.approved(shop.deploy("old"), order)
    wait_until_declined(shop.deploy("new", edit), caplog)
    assert (job.status().state, "runstate retry" in caplog.text.splitlines()[-1]) == ("waiting", False)
    leftovers = shop.deploy("old", leftovers=True)
    fresh = shop.queue.send("A-2", priority=1)
    assert finish(leftovers, job) == ["old", True]
    assert (shop.effects, fresh.status().state) == ([f"look up {order}", f"pay {order}"], "waiting")


def test_job_of_a_worker_without_a_build_is_declined_too(shop, caplog):
    job = shop.approved(shop.deploy(None))
    wait_until_declined(shop.deploy("new", "wording"), caplog)
    assert finish(shop.deploy("fix"), job) == ["fix", True]


@pytest.mark.parametrize(
    ("new", "edit", "error"),
    [
        ("old", "wording", "DivergedError.*a RUNSTATE_BUILD of its own"),
        (None, "wording", "DivergedError.*restore it and retry"),
        ("new", "decision", "orders are closed"),
        ("new", "error after its own step", "the mail server is down"),
    ],
)
def test_job_fails_if_no_other_build_can_help(shop, new, edit, error):
    job = shop.approved(shop.deploy("old"))
    with pytest.raises(TaskFailedError, match=error):
        finish(shop.deploy(new, edit), job)


def test_error_that_every_build_has_fails_the_job_in_the_end(shop, caplog):
    job = shop.approved(shop.deploy("old", "broken step"))
    wait_until_declined(shop.deploy("new", "broken step"), caplog)
    with pytest.raises(TaskFailedError, match="ZeroDivisionError"):
        finish(shop.deploy("old", "broken step", leftovers=True), job)


def test_queued_job_whose_input_does_not_fit_is_left_to_another_build(shop, name, caplog):
    def refund(receipt: Receipt):
        return receipt.currency

    old = shop.deploy("old")
    job = shop.queue.send("A-1")
    new = shop.server.client(run=name, build="new")
    new.agent(name, refund, attempts=2, backoff=0)
    wait_until_declined(new, caplog)
    pause(old, job)
    job.questions()[0].answer(True)
    assert finish(old, job) == ["old", True]


@pytest.mark.parametrize("builds", [("old", "new"), (None, None)])
def test_hook_does_not_run_under_code_that_has_renamed_a_step(shop, name, monkeypatch, caplog, builds):
    released = []

    def deploy(build, step_name):
        monkeypatch.setattr("runstate.durable.state.builds._defined", {})  # as in a new process
        monkeypatch.setattr("runstate.durable.state.builds.RUNNING", set())
        reserve = step(lambda: "seat 7", name=step_name)

        def book(_):
            reserve()
            runstate.ask("Book it?")

        def release(failure):
            released.extend(each.content.result for each in failure.steps if each.name == step_name)

        client = shop.server.client(run=name, build=build)
        queue = client.agent(name, book)
        queue.on_failure(release, undo=True)
        return client, queue

    client, queue = deploy(builds[0], "reserve")
    job = queue.send("LH 400")
    pause(client, job)
    job.cancel()
    with serving(deploy(builds[1], "hold")[0]):
        wait_for(lambda: "the hook must undo step 'reserve'" in caplog.text)
    assert ("waits for another build" if builds[1] else "will not be retried") in caplog.text
    if builds[1]:
        with serving(deploy(builds[0], "reserve")[0]):
            assert wait_for(lambda: released) == ["seat 7"]


def test_check_counts_the_diverging_jobs_by_build(shop, capsys):
    for build, order in (("a", "A-1"), ("b", "A-2"), ("b", "A-3")):
        client = shop.deploy(build)
        pause(client, shop.queue.send(order))
    assert shop.deploy("c", "wording").check_replay().builds == {"a": 1, "b": 2}
    assert "keep build 'b' for 2 jobs" in capsys.readouterr().err


def test_build_comes_from_the_environment(monkeypatch):
    monkeypatch.setenv("RUNSTATE_BUILD", " 3f2a\n")
    monkeypatch.setenv("RUNSTATE_LEFTOVERS", "true")
    config = runstate.resolve_config(api_key="key", space_id="space")
    assert (config.build, config.leftovers) == ("3f2a", True)
    monkeypatch.setenv("RUNSTATE_LEFTOVERS", "yes")
    with pytest.raises(ConfigError, match="RUNSTATE_LEFTOVERS: must be 1, true, 0 or false"):
        runstate.resolve_config(api_key="key", space_id="space")
    monkeypatch.delenv("RUNSTATE_BUILD")
    with pytest.raises(ConfigError, match="RUNSTATE_LEFTOVERS: needs RUNSTATE_BUILD"):
        runstate.resolve_config(api_key="key", space_id="space", leftovers=True)
