"""`runstate.testing.job`, in which a unit test calls a tool without a cluster."""

import asyncio
import os
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime

import pytest

import runstate
from runstate import ConfigError, NonRetryableError, RetryLater, ValidationError, testing


@dataclass
class Receipt:
    order: str
    day: date


@runstate.step
def key_of(order: str) -> str:
    return runstate.context().key


@pytest.mark.parametrize(("messages", "result"), [([True], "refunded"), ([False], "declined"), ([], "declined")])
def test_an_approval_tool_is_called_directly(messages, result):
    mail = {}

    @runstate.step
    def ask_approver(order: str) -> None:
        mail[runstate.context().key] = order

    @runstate.step
    def refund(order: str) -> str:
        ask_approver(order)
        return "refunded" if runstate.receive(f"approval:{order}", timeout="3d") else "declined"

    with testing.job(messages={"approval:17": messages}):
        assert refund("17") == result
    assert list(mail.values()) == ["17"]


PROGRAM = """
import threading
import runstate.testing

@runstate.queue("refunds", durable=True)
def refund(order: str) -> str:
    runstate.emit("asked", {"order": order})
    return runstate.step(lambda: runstate.context().key, name="pay")()

with runstate.testing.job() as job:
    print(refund.handler("17"), len(job.events), threading.active_count())
"""


def test_a_handler_needs_no_settings_or_thread_and_gets_the_same_key_in_each_process(tmp_path):
    environ = {name: value for name, value in os.environ.items() if not name.startswith("RUNSTATE")}
    command = [sys.executable, "-W", "error", "-c", PROGRAM]
    first, second = (subprocess.check_output(command, env=environ, cwd=tmp_path, text=True) for _ in range(2))
    assert first == second
    assert first.split()[1:] == ["1", "1"]


def test_the_block_has_a_context_a_version_and_one_start_time():
    before = datetime.now(UTC)
    with testing.job(version=3):
        context = runstate.context()
        assert all([context.run.id, context.job_id, context.key])
        assert (context.attempt, context.signal.is_set(), runstate.job_version()) == (1, False, 3)
        assert before <= runstate.job_started_at() == runstate.job_started_at()
        with testing.job():
            assert runstate.job_version() == 1
        assert runstate.job_version() == 3
    assert runstate.context() is None
    with pytest.raises(ConfigError, match="only the handler of a durable job"):
        runstate.receive("approval", timeout=0)


def test_each_step_call_has_its_own_key_in_any_order():
    with testing.job():
        keys = [key_of("17"), key_of("17"), key_of("18"), runstate.context().key]
    with testing.job():
        assert [key_of("18"), key_of("17")] == [keys[2], keys[0]]
    assert len(set(keys)) == 4
    assert max(map(len, keys)) <= 39


def test_a_step_is_tried_again_at_once_with_its_key_and_the_outcomes_of_its_nested_calls():
    tries = []
    asked = []
    ask = runstate.step(lambda: asked.append(True), name="ask")

    @runstate.step(attempts=3, backoff="1h")
    def pay() -> None:
        ask()
        tries.append((runstate.context().key, runstate.receive("amount")))
        raise ConnectionError("the bank is down")

    with testing.job(messages={"amount": [40, 50]}), pytest.raises(ConnectionError):
        pay()
    assert tries == [(tries[0][0], 40)] * 3
    assert asked == [True]


@pytest.mark.parametrize("error", [NonRetryableError("no such order"), RetryLater("1h")])
def test_a_step_is_not_tried_again_after_a_final_error_or_a_postponement(error):
    tries = []

    @runstate.step(attempts=3)
    def pay() -> None:
        tries.append(True)
        raise error

    with testing.job(), pytest.raises(type(error)):
        pay()
    assert tries == [True]


def test_a_result_is_restored_from_json():
    receipt = Receipt("17", date(2030, 1, 31))

    @runstate.step
    def pay() -> Receipt:
        return receipt

    with testing.job():
        assert (restored := pay()) == receipt
        assert restored is not receipt
        assert runstate.step(lambda: (1, 2), name="pair")() == (1, 2)


def test_a_step_that_a_real_job_cannot_record_fails():
    with testing.job():
        with pytest.raises(NonRetryableError, match="step 'connect' has run, but its result cannot be recorded"):
            runstate.step(lambda: object(), name="connect")()
        with pytest.raises(NonRetryableError, match=r"step 'key_of': .*key"):
            key_of(object())


def test_messages_arrive_in_the_given_order_as_json():
    with testing.job(messages={"paid": [Receipt("17", date(2030, 1, 31)), (1, 2)], "cancelled": [0], "note": ["hi"]}):
        assert runstate.receive("note") == "hi"
        assert runstate.receive_any(["cancelled", "paid"]) == ("paid", {"order": "17", "day": "2030-01-31"})
        assert runstate.receive("paid") == [1, 2]
        assert runstate.receive_any(["cancelled", "paid"]) == ("cancelled", 0)
        assert runstate.receive_any(["cancelled", "paid"], timeout="3d") is None
        with pytest.raises(ConfigError, match=r"no message is left on 'paid'.*messages=\{'paid': \[\.\.\.\]\}"):
            runstate.receive("paid")


def test_parallel_async_tools_share_the_job():
    @runstate.step
    async def consult(approver: str) -> list:
        await runstate.aemit("asked", {"approver": approver})
        await asyncio.sleep(0)
        return [await runstate.areceive(approver), await asyncio.to_thread(key_of, "17")]

    async def handler():
        return await asyncio.gather(consult("ann"), consult("bob"), runstate.areceive_any(["stop"], timeout=60))

    with testing.job(messages={"bob": [False], "ann": [True]}) as job:
        ann, bob, stop = asyncio.run(handler())
    assert (ann[0], bob[0], stop) == (True, False, None)
    assert ann[1] != bob[1]
    assert job.events == [("asked", {"approver": "ann"}), ("asked", {"approver": "bob"})]


def test_events_are_validated_and_collected():
    with testing.job() as job:
        assert runstate.emit("paid", Receipt("17", date(2030, 1, 31))) != runstate.emit("done")
        with pytest.raises(ConfigError, match="Dots are reserved"):
            runstate.emit("task.failed")
        with pytest.raises(ValidationError, match="4096"):
            runstate.emit("draft", {"text": "x" * 5000})
    assert [(each.type, each.data) for each in job.events] == [
        ("paid", {"order": "17", "day": "2030-01-31"}),
        ("done", {}),
    ]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"messages": [True]}, "must map topics to lists"),
        ({"messages": {"approval": True}}, r"'approval' needs a list of messages; pass \[True\]"),
        ({"messages": {"approval": "yes"}}, r"pass \['yes'\]"),
        ({"messages": {"approval": [None]}}, "has None"),
        ({"messages": {"approval": [object()]}}, "data of the message"),
        ({"messages": {17: [True]}}, "topic: must be a name"),
        ({"version": 0}, "version: must be a whole number"),
    ],
)
def test_invalid_arguments_are_refused(options, message):
    with pytest.raises(ConfigError, match=message), testing.job(**options):
        pass


def test_other_verbs_use_the_cluster_and_a_once_function_is_outside_the_job(client, name):
    @client.limit(name, max=10, per="minute")
    @client.slots(name, max=1)
    def limited() -> list:
        return [runstate.context().job_id, runstate.receive("approval")]

    @client.once
    def shared() -> None:
        client.emit("shared")
        with pytest.raises(ConfigError, match="only the handler of a durable job"):
            runstate.receive("approval")

    with testing.job(messages={"approval": [True]}) as job:
        shared()
        assert limited() == [runstate.context().job_id, True]
    assert job.events == []


@pytest.mark.parametrize(
    "answers", [[True, False, None], lambda question: {5: True, 900: False}.get(question["amount"])]
)
def test_questions_are_collected_announced_and_answered_once(answers):
    mails = {}
    tries = []

    def mail(question):
        mails[runstate.context().key] = question.data

    @runstate.step(attempts=2, backoff=0)
    def refund(amount: int) -> bool | None:
        answer = runstate.ask({"amount": amount}, timeout="3d", notify=mail)
        tries.append(amount)
        if len(tries) == 1:
            raise ConnectionError
        return answer

    with testing.job(answers=answers) as job:
        assert [refund(amount) for amount in (5, 900, 7)] == [True, False, None]
    assert job.questions == list(mails.values()) == [{"amount": 5}, {"amount": 900}, {"amount": 7}]


@pytest.mark.parametrize(("answers", "text"), [([], "no answer is left"), ([None], "no timeout"), (True, "a list")])
def test_a_question_without_a_usable_answer_is_an_error(answers, text):
    with pytest.raises(ConfigError, match=text), testing.job(answers=answers):
        runstate.ask("Pay 5?")
