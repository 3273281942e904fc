"""The history of a durable task in `runstate explain`."""

import json
import re
import secrets
import shlex
from datetime import UTC, datetime, timedelta

import pytest

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.family import family_lines
from tests.api.support.durable_job import DurableJob


@pytest.fixture
def job(space):
    return DurableJob(space.do).start()


def steps(space, job, *flags):
    """The lines from the table of steps on, with its columns one space apart and without measured times."""
    out = space.run("explain", job.id, *flags).out
    return [re.sub(r" +", " ", re.sub(r"0\.\d\ds", "…", line)) for line in out[out.index("STEP  ") :].splitlines()[1:]]


def test_calls_follow_their_step_and_a_restart_names_its_worker(space, job):
    research, review = job.append("step", name="research"), job.append("step", name="review")
    job.model(parent=review)
    job.model(parent=research, name="o3")
    job.append("outcome", ends=review, failed=True)
    job.settle("nack", retry=True, error="killed")
    space.server.advance("1h")
    job.start("worker-2").model(parent=research)
    job.append("outcome", ends=research)
    job.settle("complete")
    assert steps(space, job)[:8] == [
        "-- attempt 1 on worker-1",
        "1 step research succeeded 60m - - -",
        "4 model o3 succeeded 1.25s 1200 80 0.0004",
        "2 step review failed … - - -",
        "3 model gpt-4o succeeded 1.25s 1200 80 0.0004",
        "-- restart: attempt 2 on worker-2",
        "6 model gpt-4o (in step 1) succeeded 1.25s 1200 80 0.0004",
        "Total: 3 model calls, 2 steps, 1 restart",
    ]
    assert re.search(r"step   research.*\n.*model    o3", space.run("explain", job.id).out)


def test_totals_are_exact_and_include_discarded_and_estimated_calls(space, job):
    job.model("0.1")
    job.model("0.2", estimated=True)
    job.discard(job.model("0.000000000004"))
    assert steps(space, job)[2:-1] == [
        "2 model gpt-4o succeeded 1.25s 1200 80 ~0.2",
        "3 model gpt-4o discarded 1.25s 1200 80 0.000000000004",
        "Total: 3 model calls",
        "Tokens: 3600 input, 240 output",
        "Cost of these calls: 0.300000000004 USD, including 0.2 estimated (~) and 0.000000000004 for discarded calls",
    ]


def test_a_long_history_shows_its_end_and_json_has_all_of_it(space, job):
    job.model(count=2_500)
    assert "The last 50 of 2500 model calls, steps and waits; raise --limit" in space.run("explain", job.id).out
    assert [line.split()[0] for line in steps(space, job, "--limit", "2")[:4]] == ["--", "2499", "2500", "Total:"]
    out = space.run("explain", job.id, "--json").out
    history = json.loads(out)["history"]
    assert [record["number"] for record in history["records"]] == list(range(1, 2_501))
    assert (history["totals"]["cost"], history["totals"]["inputTokens"]) == ("1.0000", 3_000_000)
    assert "secret" not in out


def test_a_waiting_task_gives_a_command_that_sends_its_message(space, job):
    until = datetime.now(UTC) + timedelta(days=3, hours=1)
    job.append("wait", name="approval: it's $5", until=until.strftime("%Y-%m-%dT%H:%M:%SZ"))
    job.send("chat")
    job.send("chat")
    *_, pending, waits, command = steps(space, job)
    assert pending == "Pending messages: 2 on 'chat'"
    assert waits == """Step 1 waits for a message on "approval: it's $5"; its deadline is in 3d. To send one:"""
    assert space.run(*shlex.split(command)[1:-1], "true").status == 0
    assert steps(space, job)[-1] == """Pending messages: 2 on 'chat', 1 on "approval: it's $5\""""


def test_a_wait_on_several_topics_names_them_all_until_one_has_a_message(space, job):
    job.append("wait", name="approval, cancel", topics=["approval", "cancel"])
    job.send("approval, cancel")
    assert steps(space, job)[-3:] == [
        "Step 1 waits for a message on 'approval' or 'cancel'; it has no deadline. To send one:",
        f" runstate send {job.id} approval JSON",
        f" runstate send {job.id} cancel JSON",
    ]
    job.send("cancel")
    assert steps(space, job)[-1].startswith("Pending messages")


@pytest.mark.parametrize("has_wait", [True, False])
def test_a_delay_of_a_year_is_a_wait_only_if_one_is_open(space, job, has_wait):
    job.append("wait" if has_wait else "step", name="approval")
    job.settle("postpone", delayMs=365 * 86_400_000 - 40)
    out = space.run("jobs").out + space.run("explain", job.id).out
    for text in ("waiting for a message on 'approval'", "paused and waits for a message", "paused until a message"):
        assert (text in out) == has_wait
    assert (re.search(r" 36\dd", out) is None) == has_wait
    assert ("'approval'" in space.run("jobs", "--waiting").out) == has_wait


def test_a_wait_inside_a_step_that_has_ended_is_abandoned(space, job):
    outer = job.append("step", name="negotiate")
    job.append("wait", name="approval", parent=job.append("step", name="offer", parent=outer))
    job.append("outcome", ends=outer, failed=True)
    job.settle("postpone", delayMs=3_600_000)
    assert steps(space, job)[3].startswith("3 wait approval abandoned")
    assert "a message" not in space.run("jobs").out + space.run("explain", job.id).out


def test_explain_leads_from_a_parent_to_its_children_and_back(space, job):
    waiting = DurableJob(job.do, "acme", parentId=job.id).start()
    waiting.append("wait", name="sign-off\x1b[2J")
    waiting.settle("postpone", delayMs=86_400_000)
    failed = DurableJob(job.do, "globex", parentId=job.id).start()
    failed.fail()
    job.settle("postpone", delayMs=86_400_000, waits=[{"taskId": waiting.id}])
    out = space.run("explain", job.id).out
    assert out.startswith("The job 'ticket-17' is paused and waits for other jobs")
    assert f"It waits for the job 'acme' ({waiting.id})" in out
    assert re.search(rf"2 jobs: 1 failed, 1 paused\n.*\n{failed.id}.*\n{waiting.id} +PAUSED .*'sign-off", out)
    assert "\x1b" not in out
    assert f"Sent by: 'ticket-17' ({job.id})" in space.run("explain", waiting.id).out
    command = re.search("`runstate (jobs --parent .*)`", out)[1]
    assert re.findall(r"tsk_\w+", space.run(*command.split()).out) == [waiting.id]


def test_explain_shows_the_cost_of_a_job_without_a_history_and_adds_its_sub_agents(space, job):
    job.pay()
    assert "Cost of the job and its sub-agents: 0.0004 USD\n" in space.run("explain", job.id).out
    DurableJob(job.do, "acme", parentId=job.id).start().pay(estimated=True)
    assert "its sub-agents: 0.0008 USD, including 0.0004 estimated\n" in space.run("explain", job.id).out


def test_explain_says_what_the_cost_of_a_job_from_before_the_upgrade_lacks():
    cost = {"cost": "0.0004", "estimatedCost": "0", "withoutHistory": 1, "partial": True}
    family = {"ancestors": [], "moreAncestors": False, "counts": {}, "cost": cost}
    text = "\n".join(family_lines(family, {}, datetime.now(UTC)))
    assert "at least 0.0004 USD\nThis total is partial" in text
    assert text.endswith("It omits any model calls of 1 job without a history")


def test_a_long_wait_for_a_limit_is_shown_beside_the_time_of_the_model(space, job):
    job.model(waitedMs=4)
    job.model(waitedMs=30_000)
    assert steps(space, job)[1:3] == [
        "1 model gpt-4o succeeded 1.25s 1200 80 0.0004",
        "2 model gpt-4o succeeded 1.25s (waited 30s) 1200 80 0.0004",
    ]


def receive_one_of_two(job):
    job.send("approval")
    job.send("correction")
    job.append("outcome", ends=job.append("wait", name="approval"), receives=1)


def test_a_finished_task_lists_the_messages_that_it_never_read(space, job):
    receive_one_of_two(job)
    job.fail()
    assert "Unread messages: 1 on 'correction'. A retry can still receive them" in steps(space, job)
    space.do("POST", f"/tasks/{job.id}/retry", {})
    job.start().settle("complete")
    assert steps(space, job)[-1] == "Unread messages: 1 on 'correction'. The job succeeded without receiving them"


@pytest.mark.parametrize("from_step", [1, 2], ids=["wait", "unlisted_outcome"])
def test_messages_that_a_retry_from_a_step_discarded_are_not_called_unread(space, job, from_step):
    receive_one_of_two(job)
    job.fail()
    space.do("POST", f"/tasks/{job.id}/retry", {"fromStep": from_step})
    line = (
        "Discarded messages: 1 on 'approval', 1 on 'correction'. "
        "They were never read, or read only by steps that were discarded"
    )
    assert line in steps(space, job)
    job.start().settle("complete")
    assert steps(space, job)[-1] == line


def test_only_a_task_that_can_be_retried_gives_the_command(space, job):
    job.append("wait", name="approval")
    job.fail()
    assert steps(space, job)[-1] == f" runstate retry {job.id} --from-step STEP"
    retried = space.do("POST", f"/tasks/{job.id}/retry", {})["taskId"]
    assert steps(space, job)[-1] == f" runstate send {retried} approval JSON"
    job.start("worker-2").model()
    assert "-- restart: attempt 1 of generation 2 on worker-2" in steps(space, job)


def test_names_cannot_control_the_terminal_or_add_lines(space, job):
    job.append("wait", name="a\u202eb")
    assert "\u202e" not in space.run("explain", job.id).out
    assert steps(space, job)[1] == "1 wait a\ufffdb started - - - -"


def test_a_task_without_a_history_costs_no_request_for_it(space, monkeypatch):
    paths, get = [], SpaceReader.get
    monkeypatch.setattr(SpaceReader, "get", lambda self, path, **query: paths.append(path) or get(self, path, **query))
    task = space.submit(space.scope(), space.queue())
    assert "history" not in json.loads(space.run("explain", task, "--json").out)
    assert f"/tasks/{task}" in paths
    assert f"/tasks/{task}/steps" not in paths


def test_content_follows_each_row_and_cannot_control_the_terminal(space, job):
    summary = {"text": "Checking.\nTotal: 0\x1b[2J", "calls": [{"name": "look\rup", "arguments": '{"order": "17"}'}]}
    job.record("model", {"status": 200, "content": "raw", "summary": summary}, name="o3")
    job.record("model", {"status": 400, "content": secrets.token_hex(100_000)}, name="o3", failed=True)
    job.step("lookup", {"value": '{"id": 9007199254740993, "to": "\\u202e"}'}, arguments='order="17"')
    job.send("approval", {"amount": 12})
    job.record("outcome", {}, ends=job.record("wait", {}, name="approval"), receives=1)
    job.append("model", name="o3", body="not base64")
    lines = steps(space, job, "--content")
    assert lines.pop(8).endswith("… (shortened; --json prints all of it)")
    assert [line.removeprefix(" | ") if "|" in line else line.split()[0] for line in lines[1:-2]] == [
        *("1", "reply: Checking.", "Total: 0\ufffd[2J", "calls look", 'up: {"order": "17"}'),
        *("2", "error: status 400"),
        *("5", 'arguments: order="17"', 'result: {"id": 9007199254740993, "to": "\ufffd"}'),
        *("7", """message on 'approval': {"amount": 12}"""),
        *("9", "not shown: its record is incomplete or has an unknown form"),
    ]
    records = json.loads(space.run("explain", job.id, "--content", "--json").out)["history"]["records"]
    assert (len(records[1]["content"]["response"]), any("body" in record for record in records)) == (200_000, False)
    assert steps(space, job)[-1] == "Add --content to see replies, results, errors and messages"


@pytest.mark.parametrize(
    ("permissions", "is_allowed"), [("work,read", False), ("read", False), ("read,content", True), ("read,admin", True)]
)
def test_content_needs_its_permission_or_admin(space, job, monkeypatch, permissions, is_allowed):
    job.step("lookup", {"value": '"shipped"'})
    monkeypatch.setenv("RUNSTATE_API_KEY", space.do("POST", "/keys", {"permissions": permissions.split(",")})["key"])
    shown = space.run("explain", job.id, "--content")
    advice = "runstate key create --permissions work,read,content"
    assert ("shipped" in shown.out, advice in shown.err) == (is_allowed, not is_allowed)
    assert (shown.status == 0) is is_allowed


def test_a_task_that_has_succeeded_says_what_becomes_of_its_content(space, job):
    job.step("lookup", {"value": '"shipped"'})
    job.settle("steps", format=1, keepMs=3 * 86_400_000 + 3_600_000)
    job.settle("complete")
    assert steps(space, job, "--content")[-3::2] == [
        ' | result: "shipped"',
        "Its content is deleted in 3d, or earlier with the job",
    ]
    space.server.advance("4d")
    assert steps(space, job, "--content")[-2:] == [
        "Total: 1 step",
        "Its content has been deleted. To keep that of later jobs, set or raise their queue's keep_history",
    ]
