"""A retry from a step ends the members of the groups whose steps it discards."""

from collections import Counter

import pytest

from runstate_statemachine.primitives.groups.cancellation import CANCELLATIONS, STEP_MOVES
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.family import LEASE_MS, Family


class Leads(Family):
    def __init__(self, **options):
        super().__init__(Driver(**{"reload_every": 5, **options}))
        self.driver.actor = self.driver.key("all", "admin", "read", "resource_config", "work")
        self._numbers = Counter()

    def step(self, task, is_agent=True):
        """Start a step, and return the fields of its group."""
        owner = self.read(task).body.get("originId", task)
        self._numbers[owner] += 1
        number = self._numbers[owner]
        record = {"number": number, "kind": "step", "body": ""}
        self.do("messages.append-steps", format=1, records=[record], **self.deliveries[task])
        fields = {"name": f"{owner}/{number}", "owner_id": owner, "cancel_with_owner": True}
        return fields | {"owner_step": number, "cancel_with_step": is_agent}

    def sub_agent(self, task, key, is_agent=True):
        return self.gather(task, [key], **self.step(task, is_agent))[1][0]

    def asker(self, task, key, is_agent=True):
        """Gather a paused task whose question has its key as the ID."""
        member = self.sub_agent(task, key, is_agent)
        self.ask_for(member, key, question=f"Publish {key}?")
        self.pause(member)
        return member

    def repair(self, task, step):
        return self.do("tasks.retry", task_id=task, from_step=step)

    def listed(self):
        self.settle()
        return [each["id"] for each in self.driver.ask("questions.list")["questions"]]

    def is_refused(self, task, question):
        return self.driver.do("tasks.send", task_id=task, topic=question, data=True).code == "CONFLICT"


@pytest.fixture
def leads():
    return Leads()


@pytest.mark.parametrize("is_agent", [False, True])
def test_only_the_cancelled_members_of_kept_steps_ask_again(leads, is_agent):
    lead = leads.start("lead", input=1)
    leads.asker(lead, "kept", is_agent)
    old = leads.asker(lead, "old", is_agent)
    leads.pause(lead)
    leads.cancel(lead)
    assert leads.listed() == []
    leads.repair(lead, 2)
    assert (leads.listed(), leads.is_refused(old, "old")) == (["kept"], True)
    assert leads.is_refused(old, "a plain message")


@pytest.mark.parametrize("end", ["fail", "cancel"])
@pytest.mark.parametrize(("is_agent", "state"), [(False, "PAUSED"), (True, "CANCELLED")])
def test_only_an_agents_retry_cancels_the_members_that_are_alive(leads, end, is_agent, state):
    lead = leads.start("lead", input=1)
    members = [leads.asker(lead, key, is_agent) for key in ("kept", "first", "second")]
    getattr(leads, end)(lead)
    assert ["cancelsGroups" in leads.repair(lead, 2).body for _ in range(2)] == [is_agent] * 2
    assert [leads.state(member) for member in members] == ["PAUSED", state, state]
    assert leads.listed() == (["kept"] if is_agent else ["kept", "first", "second"])


@pytest.mark.parametrize("end", ["pause", "complete", "fail"])
def test_no_question_stays_open_at_any_depth(leads, end):
    lead = leads.start("lead", input=1)
    middle = leads.sub_agent(lead, "middle")
    leaf = leads.asker(middle, "leaf")
    leads.ask_for(middle, "own", 2, question="Go on?")
    getattr(leads, end)(middle)
    leads.fail(lead)
    leads.repair(lead, 1)
    assert (leads.state(leaf), leads.listed()) == ("CANCELLED", [])
    assert [leads.is_refused(leaf, "leaf"), leads.is_refused(middle, "own")] == [True, True]
    assert leads.rows(CANCELLATIONS) == 0


def test_no_question_stays_open_below_a_member_that_has_yet_to_stop(leads):
    lead = leads.start("lead", input=1)
    leaf = leads.asker(leads.sub_agent(lead, "middle"), "leaf")
    leads.fail(lead)
    leads.repair(lead, 1)
    assert (leads.listed(), leads.is_refused(leaf, "leaf")) == ([], True)
    leads.settle(LEASE_MS)
    assert leads.state(leaf) == "CANCELLED"


def test_a_discarded_member_that_is_retried_directly_takes_answers_again_with_its_own_members(leads):
    lead = leads.start("lead", input=1)
    middle = leads.sub_agent(lead, "middle")
    leads.fail(middle)
    leads.fail(lead)
    leads.repair(lead, 1)
    leads.pause(leads.admit())
    leads.asker(leads.retry(middle), "leaf")
    assert leads.listed() == ["leaf"]


def test_a_handler_that_still_runs_can_neither_reopen_nor_add_a_member(leads):
    lead = leads.start("lead", input=1)
    member = leads.asker(lead, "old")
    group = leads.create_group(lead, 1, **leads.step(lead))
    leads.cancel(lead)
    leads.repair(lead, 1)
    assert leads.state(member) == "CANCELLED"
    assert leads.driver.do("tasks.reopen", task_id=member, input=1).code == "CONFLICT"
    assert leads.driver.do("groups.submit", group_id=group, task_key="late", input=1).code == "CONFLICT"


def test_a_lead_whose_first_generation_had_no_history_discards_its_groups(leads):
    first = leads.start("lead", input=1)
    leads.fail(first)
    lead = leads.retry(first)
    leads.asker(lead, "old")
    leads.fail(lead)
    leads.repair(lead, 1)
    assert leads.listed() == []


@pytest.mark.parametrize(("rejoins", "state"), [(False, "PAUSED"), (True, "CANCELLED")])
def test_a_group_from_level_7_is_cancelled_only_if_its_owner_has_joined_it_since(rejoins, state):
    leads = Leads(feature_level=7)
    lead = leads.start("lead", input=1)
    fields = leads.step(lead)
    _, (member,) = leads.gather(lead, "a", name=fields["name"], cancel_with_owner=True)
    leads.pause(member)
    leads.driver.raise_feature_level(8)
    if rejoins:
        leads.create_group(lead, 1, **fields)
    leads.fail(lead)
    leads.repair(lead, 1)
    assert leads.state(member) == state


def test_many_members_are_cancelled_in_bounded_steps():
    leads = Leads(reload_every=10**9, checked=False)
    lead = leads.start("lead", input=1)
    for _ in range(2):
        group = leads.create_group(lead, 150, **leads.step(lead))
        leads.do("groups.submit-many", group_id=group, tasks=[{"taskKey": str(n), "input": 1} for n in range(150)])
    leads.fail(lead)
    leads.repair(lead, 1)
    counts = []
    while leads.rows(CANCELLATIONS):
        leads.driver.apply(advance_ms=1)
        counts.append([event[1] for _, event in leads.driver.applied.events].count("task.cancelled"))
    assert (sum(counts), max(counts) <= STEP_MOVES) == (300, True)


@pytest.mark.parametrize("fields", [{"owner_step": 1}, {"cancel_with_step": True, "owner_key": "a", "owner_id": "b"}])
def test_a_step_needs_an_owner_and_a_cancellation_needs_a_step(leads, fields):
    group = {"parent_scope_id": leads.run, "mailbox_id": leads.queue, "name": "drafts", "condition": "ALL_TERMINAL"}
    assert leads.driver.do("groups.create", **group, **fields).code == "VALIDATION_FAILED"
