"""`runstate send`."""

import io
import json

import pytest

from tests.api.support.durable_job import DurableJob


@pytest.fixture
def job(space):
    return DurableJob(space.do).start()


def test_sends_json_from_an_argument_or_standard_input(space, job, monkeypatch):
    sent = space.run("send", "ticket-17", "approval", '{"order": 9007199254740993}')
    assert sent.out == f"sent message 1 on 'approval' to job 'ticket-17' ({job.id})\n"
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO('"Grüße"\n'.encode())))
    assert json.loads(space.run("send", job.id, "chat", "-", "--json").out) == {"number": 2, "duplicate": False}
    assert [message["data"] for message in job.messages()] == [{"order": 9007199254740993}, "Grüße"]


@pytest.mark.parametrize("is_answer", [False, True])
def test_a_large_message_needs_the_payload_store_and_explain_reads_it(space, job, monkeypatch, tmp_path, is_answer):
    text = "Grüße " * 20_000
    command = ("answer", job.ask("More?")) if is_answer else ("send", job.id, "chat")
    wait = job.last if is_answer else job.record("wait", {}, name="chat")
    assert "RUNSTATE_PAYLOAD_STORE" in space.run(*command, json.dumps(text)).err
    monkeypatch.setenv("RUNSTATE_PAYLOAD_STORE", str(tmp_path / "store"))
    assert space.run(*command, json.dumps(text)).status == 0
    job.settle("steps", format=4, records=[{"number": 2, "kind": "outcome", "body": "", "ends": wait, "receives": 1}])
    [record] = json.loads(space.run("explain", job.id, "--content", "--json").out)["history"]["records"]
    assert record["content"]["result"] == text
    monkeypatch.delenv("RUNSTATE_PAYLOAD_STORE")
    assert "it is in a payload store" in space.run("explain", job.id, "--content").out


def test_a_key_sends_once(space, job):
    _, again = (space.run("send", job.id, "approval", "true", "--key", "click-1") for _ in range(2))
    assert again.out.endswith("already has message 1 on 'approval' with this key; nothing was sent\n")
    assert len(job.messages()) == 1
    job.model()
    job.fail()
    space.run("retry", job.id, "--from-step", "1", "--yes")
    assert "pass a new --key" in space.run("send", job.id, "approval", "true", "--key", "click-1").out


@pytest.mark.parametrize("text", ["yes", "", "NaN", "1e999", '"\udcff"'], ids=ascii)
def test_data_that_is_not_json_is_a_usage_error(space, job, text):
    result = space.run("send", job.id, "approval", text)
    assert (result.status, job.messages()) == (64, [])
    assert "Pass JSON, such as" in result.err


def test_a_failed_task_keeps_the_message_and_a_succeeded_one_rejects_it(space, job):
    job.fail()
    assert "keeps the message for `runstate retry`" in space.run("send", job.id, "approval", "1").out
    space.run("retry", job.id)
    job.start().settle("complete")
    result = space.run("send", job.id, "approval", "2")
    assert (result.status, result.out) == (70, "")
    assert "CONFLICT" in result.err
