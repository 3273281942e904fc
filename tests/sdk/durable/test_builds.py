"""A job that a new build cannot replay waits for the build that began it."""

import pytest

import runstate
from runstate import ConfigError, TaskFailedError, step
from runstate.testing import server
from tests.sdk.durable.scene import wait_for
from tests.sdk.durable.test_steps import finish, pause
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("replay_clock", "short_stall")


class Shop:
    """Deploys builds of a refund. Each has its own client, as a process would."""

    def __init__(self, server, name):
        self.server = server
        self.name = name
        self.effects = []

    def deploy(self, build, edit="", **options):
        def act(text):
            return step(lambda text: self.effects.append(text), name="act")(text)

        def approve(order):
            if edit in ("error", "error in a step"):
                raise KeyError("no such tool")
            if edit == "decision":
                raise runstate.NonRetryableError("orders are closed")
            return runstate.ask(f"May I refund {order}?" if edit == "wording" else f"Refund {order}?")

        def refund(order):
            act(f"look up {order}")
            if edit == "new step":
                act(f"screen {order}")
            approved = step(approve, name="approve")(order) if order == "in a step" else approve(order)
            act(f"pay {order}")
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


@pytest.mark.parametrize("edit", ["wording", "new step", "error", "error in a step"])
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
    ],
)
def test_job_fails_if_no_other_build_can_help(shop, new, edit, error):
    job = shop.approved(shop.deploy("old"))
    with pytest.raises(TaskFailedError, match=error):
        finish(shop.deploy(new, edit), job)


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
