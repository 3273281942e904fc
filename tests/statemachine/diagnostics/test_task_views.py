"""Reads of a task's family and of what it waits for."""

import pytest

from runstate_statemachine.diagnostics import awaited
from runstate_statemachine.diagnostics.tasks import queries
from runstate_statemachine.diagnostics.tasks.family import ANCESTORS_MAX
from runstate_statemachine.schema.types import time_text
from runstate_statemachine.store.pagination import encode_cursor
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.family import DAY_MS, Family


@pytest.fixture
def family():
    return Family(Driver(reload_every=5))


@pytest.fixture
def lead(family):
    return family.start("lead")


def relatives(family, task, **fields):
    return family.driver.ask("tasks.family", task_id=task, **fields)


def ancestors(family, task):
    return [ancestor["id"] for ancestor in relatives(family, task)["ancestors"]]


def pages(family, name, **fields):
    found = [family.driver.ask(name, **fields)]
    while cursor := found[-1]["nextCursor"]:
        found.append(family.driver.ask(name, cursor=cursor, **fields))
    return found


def listed(family, **fields):
    return [task["id"] for page in pages(family, "tasks.list", **fields) for task in page["tasks"]]


def waiting_count(family):
    return family.driver.ask("ops.queue", mailbox_id=family.queue).body.get("waiting")


def park(family, key, **fields):
    task = family.start(key, input=1, **fields)
    family.ask_for(task, "sign-off")
    family.do("messages.postpone", delay_ms=365 * DAY_MS, **family.deliveries[task])
    return task


# ---------------------------------------------------------------------- families


def test_children_are_counted_and_paged_with_failed_and_waiting_ones_first(family, lead):
    _, (done, running, failed) = family.gather(lead, "abc")
    waiting = park(family, "d", parent_id=lead)
    grandchild = family.start("e", parent_id=running)
    family.complete(done)
    family.fail(failed)
    found = pages(family, "tasks.family", task_id=lead, limit=1)
    children = [child for page in found for child in page["children"]]
    assert [(child["task"]["id"], child["children"]) for child in children] == [
        (failed, 0),
        (waiting, 0),
        (running, 1),
        (done, 0),
    ]
    assert "outcome" not in children[-1]["task"]
    assert found[0]["counts"] == {"FAILED": 1, "POSTPONED": 1, "RUNNING": 1, "SUCCEEDED": 1}
    assert found[0]["waiting"] == {"count": 1, "partial": False}
    assert ancestors(family, grandchild) == [lead, running]
    assert listed(family, parent_id=lead, limit=3) == [done, running, failed, waiting]
    assert listed(family, parent_id=lead, state="FAILED") == [failed]
    assert listed(family, parent_id=lead, waits_for="message") == [waiting]


def test_retries_of_a_parent_and_of_a_child_stay_in_the_family(family):
    first = family.start("lead", input=1)
    _, (member,) = family.gather(first, "a")
    family.fail(member)
    family.fail(first)
    second = family.retry(first)
    children = [family.retry(member), family.start("b", parent_id=second)]
    assert listed(family, parent_id=first) == listed(family, parent_id=second) == children
    assert [family.read(child)["parentId"] for child in children] == [first, first]
    assert [ancestors(family, child) for child in children] == [[second], [second]]


def test_a_shared_child_keeps_its_first_parent(family, lead):
    child = family.start("child", parent_id=lead)
    family.do(
        "tasks.submit", scope_id=family.run, mailbox_id=family.queue, task_key="child", parent_id=family.start("b")
    )
    assert ancestors(family, child) == [lead]


def test_an_imported_job_does_not_share_the_family_of_the_job_with_its_old_id(family, lead):
    imported = family.start("imported", origin_id=lead, input=1)
    where = {"parent_scope_id": family.run, "mailbox_id": family.queue, "condition": "ALL_TERMINAL"}
    group = family.do("groups.create", name="parts", owner_key="imported", owner_id=lead, **where)["groupId"]
    sent = family.start("sent", parent_id=imported)
    member = family.do("groups.submit", group_id=group, task_key="member", input=1)["taskId"]
    assert listed(family, parent_id=imported) == [sent, member]
    assert listed(family, parent_id=lead) == []


def test_jobs_of_another_space_are_never_shown(family, lead):
    group, _ = family.gather(lead, "a")
    park(family, "private")
    family.driver.space = family.driver.new_space("other")
    family.driver.actor = family.driver.key("other", "read", "work", "resource_config")
    other = Family(family.driver)
    task = other.start("task", parent_id=lead)
    waits = [{"id": "1", "taskId": lead}, {"id": "2", "groupId": group}]
    other.do("waits.report", token=other.deliveries[task]["token"], waits=waits)
    own = other.do("groups.create", mailbox_id=other.queue, condition="ALL_TERMINAL", caller_task_id=lead)["groupId"]
    member = other.do("groups.submit", group_id=own, task_key="member", input=1)["taskId"]
    assert not {"parentId", "waitsFor"} & {*other.read(task).body, *other.read(member).body}
    assert ancestors(other, member) == listed(other, waits_for="message") == listed(other, search="private") == []
    assert relatives(other, lead).code == other.driver.ask("tasks.list", parent_id=lead).code == "NOT_FOUND"


def test_a_long_chain_of_ancestors_is_cut_at_the_top():
    family = Family(Driver())
    chain = [family.start("first")]
    for n in range(ANCESTORS_MAX + 1):
        chain.append(family.start(str(n), parent_id=chain[-1]))
    assert ancestors(family, chain[-1]) == chain[1:-1]
    assert [relatives(family, task)["moreAncestors"] for task in chain[-2:]] == [False, True]


@pytest.mark.parametrize("position", [7, (-1, 0), ("a", 1), (1, 2, 3)])
def test_a_cursor_of_another_list_is_rejected(family, lead, position):
    assert relatives(family, lead, cursor=encode_cursor(position)).code == "VALIDATION_FAILED"


def test_level_5_shows_waits_and_links_a_gather_both_ways():
    family = Family(Driver(feature_level=5))
    lead = family.start("lead")
    group, (member,) = family.gather(lead, "a")
    family.do("waits.report", token=family.deliveries[lead]["token"], waits=[{"id": "1", "groupId": group}])
    parked = park(family, "parked")
    assert "parentId" not in family.read(member).body
    assert ancestors(family, member) == [lead]
    assert family.read(lead)["waitsFor"]["groups"][0]["scopeId"] == family.read(member)["scopeId"]
    assert listed(family, waits_for="message") == [parked]


# ---------------------------------------------------------------------- waits


def test_a_paused_job_names_its_messages_and_jobs_until_it_is_woken(family, lead):
    group, (done, _) = family.gather(lead, "ab")
    child = family.start("child", label="Acme")
    until = time_text(family.driver.wall_ms + DAY_MS)
    family.ask_for(lead, "yes, no", topics=["yes", "no"], until=until)
    message = {"step": 1, "topics": ["yes", "no"], "since": time_text(family.driver.wall_ms), "until": until}
    family.complete(done)
    family.pause(lead, {"groupId": group}, {"taskId": child})
    assert family.read(lead)["waitsFor"] == {
        "messages": [message],
        "tasks": [{"id": child, "taskKey": "child", "label": "Acme"}],
        "groups": [{"id": group, "scopeId": family.read(done)["scopeId"], "members": 2, "pending": 1}],
    }
    family.do("tasks.wake", task_id=lead)
    assert family.read(lead)["waitsFor"] == {"messages": [message], "tasks": [], "groups": []}


@pytest.mark.parametrize("end", ["answer", "deadline", "cancel", "stop"])
def test_a_job_is_listed_only_while_its_wait_needs_a_message(family, lead, end):
    family.ask_for(lead, "sign-off", until=time_text(family.driver.wall_ms + DAY_MS))
    assert listed(family, waits_for="message") == [lead], "another branch can keep it running"
    family.pause(lead)
    family.do("tasks.send", task_id=lead, topic="chat", data=1)
    assert listed(family, waits_for="message", mailbox_id=family.queue) == [lead]
    assert waiting_count(family) == {"count": 1, "partial": False}
    if end == "answer":
        family.do("tasks.send", task_id=lead, topic="sign-off", data=1)
    elif end == "deadline":
        family.settle(DAY_MS)
    elif end == "cancel":
        family.cancel(lead)
    else:
        family.do("scopes.cancel", scope_id=family.run)
    assert listed(family, waits_for="message") == []
    assert waiting_count(family) is None


def append(family, task, *records, first=1, **fields):
    numbered = [{"number": number, "body": "", **record} for number, record in enumerate(records, first)]
    family.do("messages.append-steps", format=1, records=numbered, **fields, **family.deliveries[task])


def awaited_steps(family, task):
    return [wait["step"] for wait in family.read(task).body.get("waitsFor", {}).get("messages", [])]


@pytest.mark.parametrize("level", [4, 7])
@pytest.mark.parametrize("step", [1, 2, 3], ids=["outermost", "middle", "innermost"])
@pytest.mark.parametrize("end", ["succeeded", "failed", "discarded"])
def test_a_wait_is_not_listed_once_a_step_around_it_has_ended(end, step, level):
    family = Family(Driver(reload_every=5, feature_level=level))
    job = family.start("agent")
    steps = [{"kind": "step"}, {"kind": "step", "parent": 1}, {"kind": "step", "parent": 2}]
    append(family, job, *steps, *[{"kind": "wait", "name": topic, "parent": 3} for topic in ("offer", "terms")])
    assert awaited_steps(family, job) == [4, 5]
    if end == "discarded":
        append(family, job, discard=[step])
    else:
        append(family, job, {"kind": "outcome", "ends": step, "failed": end == "failed"}, first=6)
    assert awaited_steps(family, job) == listed(family, waits_for="message") == []
    assert waiting_count(family) is None


def test_a_wait_is_listed_again_when_a_retry_reopens_its_step(family):
    job = family.start("agent", input=1)
    append(family, job, {"kind": "step"}, {"kind": "wait", "parent": 1}, {"kind": "outcome", "ends": 1, "failed": True})
    family.fail(job)
    assert awaited_steps(family, family.do("tasks.retry", task_id=job, from_step=3)["taskId"]) == [2]


def test_abandoned_waits_do_not_hide_a_later_one(family, lead, monkeypatch):
    monkeypatch.setattr(awaited, "WAITS_MAX", 2)
    append(family, lead, {"kind": "step"}, *[{"kind": "wait", "parent": 1}] * 3, {"kind": "outcome", "ends": 1})
    family.ask_for(lead, "sign-off", number=6)
    assert awaited_steps(family, lead) == [6]


def test_a_wait_is_listed_if_its_steps_form_a_cycle_are_missing_or_are_too_many(family, lead, monkeypatch):
    monkeypatch.setattr(awaited, "STEPS_MAX", 2)
    steps = [{"kind": "step", "parent": 2}, {"kind": "step", "parent": 1}, {"kind": "step"}]
    waits = [{"kind": "wait", "parent": parent} for parent in (99, 1, 3)]
    append(family, lead, *steps, *waits, {"kind": "outcome", "ends": 3})
    assert awaited_steps(family, lead) == [4, 5, 6]


def test_the_list_of_one_run_has_no_job_of_another(family):
    acme, globex = (family.do("scopes.create", parent_id=family.run)["id"] for _ in range(2))
    jobs = [park(family, "refund", scope_id=run) for run in (acme, globex)]
    assert listed(family, waits_for="message", scope_id=acme, include_descendants=True) == jobs[:1]
    assert listed(family, waits_for="message", scope_id=family.run, include_descendants=True) == jobs
    assert listed(family, waits_for="message", scope_id=family.run) == []


def test_a_count_stops_at_its_bound_and_a_list_continues(family, monkeypatch):
    monkeypatch.setattr(awaited, "READS_MAX", 2)
    jobs = [park(family, key) for key in "abc"]
    assert waiting_count(family) == {"count": 2, "partial": True}
    assert len(pages(family, "tasks.list", waits_for="message")) == 2
    assert listed(family, waits_for="message") == jobs


def test_search_finds_unfinished_jobs_by_a_part_of_their_label_or_key(family):
    family.complete(done := family.start("done", label="Müller AG"))
    found = [park(family, "a", label="Review of MÜLLER"), family.start("müller-7", label="Invoice")]
    family.start("other")
    assert listed(family, search="Müller") == found
    assert listed(family, search="Müller", include_ended=True) == [done, *found]


def test_a_search_decodes_few_ended_jobs_for_each_page(family, monkeypatch):
    monkeypatch.setattr(awaited, "READS_MAX", 2)
    for key in "abcde":
        family.complete(family.start(key, label=f"order {key}"))
    found = pages(family, "tasks.list", search="order e", include_ended=True)
    assert [len(page["tasks"]) for page in found] == [0, 0, 1]


@pytest.mark.parametrize("order", ["oldest", "newest"])
def test_list_selects_by_the_time_of_submission(family, order):
    times = []
    for key in "abc":
        family.settle(1_000)
        times.append(family.read(family.start(key))["createdAt"])
    (page,) = pages(family, "tasks.list", order=order, created_after=times[1], created_before=times[2])
    assert [task["taskKey"] for task in page["tasks"]] == ["b"]


def test_a_read_of_many_tasks_equals_their_single_reads(family, monkeypatch):
    waiting, failed = park(family, "waiting"), family.start("failed", input="page")
    family.do("messages.nack", retry=False, traceback="in parse", **family.deliveries[failed])
    ids = f"{failed},tsk_gone,,{waiting}"
    expected = [family.read(failed).body, family.read(waiting).body]
    assert (expected[0]["input"], expected[0]["traceback"]) == ("page", "in parse")
    assert [page["tasks"] for page in pages(family, "tasks.list", ids=ids)] == [expected]
    monkeypatch.setattr(queries, "PAGE_BYTES_MAX", 1)
    assert [page["tasks"] for page in pages(family, "tasks.list", ids=ids)] == [expected[:1], expected[1:]]


def test_a_read_of_many_tasks_omits_those_of_another_space(family, lead):
    other = family.driver.new_space("other")
    actor = family.driver.key("reader", "read", space=other)
    assert family.driver.ask("tasks.list", space=other, actor=actor, ids=lead)["tasks"] == []


@pytest.mark.parametrize("fields", [{"state": "FAILED"}, {"cursor": encode_cursor("a")}, {"cursor": encode_cursor(-1)}])
def test_a_read_of_many_tasks_refuses_filters_and_foreign_cursors(family, lead, fields):
    assert family.driver.ask("tasks.list", ids=lead, **fields).code == "VALIDATION_FAILED"
