"""A step that has failed its job is shown as failed, although a retry runs it again."""

import pytest

import runstate
from runstate import NonRetryableError, TaskFailedError, step, testing
from tests.sdk.durable.scene import wait_for
from tests.sdk.durable.test_steps import finish, start
from tests.sdk.support.workers import serving


def states(steps):
    return [(each.name, each.state, each.content.error) for each in steps]


@pytest.mark.parametrize("undo", [True, False])
def test_hook_learns_which_step_has_failed(client, name, undo):
    failures = []

    @step(name="translate")
    def translate():
        raise NonRetryableError("unknown language")

    def publish(_):
        step(lambda: "page", name="download")()
        translate()

    queue = client.agent(name, publish)
    queue.on_failure(lambda failure: failures.append(failure), undo=undo)
    with serving(client):
        queue.send("page 1")
        (failure,) = wait_for(lambda: failures)
    expected = [("translate", "failed", "NonRetryableError: unknown language"), ("download", "succeeded", None)]
    assert (failure.step, states(failure.steps)) == ("translate", expected if undo else [])


def test_hook_blames_no_step_whose_error_the_handler_has_dealt_with(client, name):
    failures = []

    def publish(_):
        with pytest.raises(ZeroDivisionError):
            step(lambda: 1 / 0, name="optional")()
        raise NonRetryableError("nothing to publish")

    queue = client.agent(name, publish)
    queue.on_failure(lambda failure: failures.append(failure), undo=False)
    with serving(client):
        queue.send("page 1")
        assert wait_for(lambda: failures)[0].step is None


def test_nested_steps_are_failed_until_a_retry_runs_them_again_with_their_keys(client, name):
    keys = []

    @step(name="charge")
    def charge():
        keys.append(runstate.context().key)
        if len(keys) == 1:
            raise ConnectionError("the bank is down")
        wait_for(lambda: job.steps()[-1].state != "failed")  # the step does not wait for the write that discards that
        return [each.state for each in job.steps()]

    job = start(client, name, lambda _: step(lambda: charge(), name="pay")(), attempts=1)
    with pytest.raises(TaskFailedError):
        finish(client, job)
    error = "ConnectionError: the bank is down"
    assert states(job.steps(content=True)) == [("pay", "failed", error), ("charge", "failed", error)]
    assert finish(client, job.retry()) == ["started", "started"]
    assert keys[0] == keys[1]


def test_made_up_failure_can_have_a_failed_step():
    failure = testing.failure("page 1", steps=[("download", "page"), ("translate", KeyError("xx"))])
    assert (failure.step, states(failure.steps)[0]) == ("translate", ("translate", "failed", "KeyError: 'xx'"))
