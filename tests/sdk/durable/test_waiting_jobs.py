"""An application lists the jobs that wait for a message, and sees their parents."""

import asyncio

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate.queues.jobs import listings
from tests.sdk.durable.scene import wait_for
from tests.sdk.support.workers import serving


def test_lists_and_answers_the_sub_agents_of_a_lead(client, name, monkeypatch):
    monkeypatch.setattr(listings, "PAGE_SIZE", 2)

    def analyse(company: str) -> tuple[str, bool]:
        client.emit("question", {"publish": company})
        return runstate.receive_any(["sign-off", "reject"], timeout="3d")

    def review(_):
        analysts.send("acme")
        return len(analysts.gather(["globex", "initech"]))

    analysts = client.queue(f"{name}-analysts", analyse, durable=True)
    lead = client.queue(name, review, durable=True).send("Q4")
    with serving(client):
        wait_for(lambda: len(analysts.waiting()) == 3)
        listed = analysts.waiting()
        first = listed[0]
        assert [one.label for one in listed] == ["acme", "globex", "initech"]
        assert (first.topics, first.event.data) == (("reject", "sign-off"), {"publish": "acme"})
        assert (first.until - first.since).total_seconds() == pytest.approx(3 * 86_400, abs=HANG_SECONDS)
        assert first.job.status().waits_for == runstate.WaitsFor(first.topics, first.until, 0)
        assert {one.job.status().parent_id for one in listed} == {lead.id}
        assert wait_for(lambda: lead.status().waits_for) == runstate.WaitsFor((), None, 2)
        assert [one.label for one in asyncio.run(analysts.awaiting(limit=1))] == ["acme"]
        with runstate.use(client.child("customer", key="other")):
            assert analysts.waiting() == []
        for one in listed:
            one.job.send("sign-off", True)
        assert analysts.waiting() == []
        assert first.job.result(HANG_SECONDS) == ("sign-off", True)
        assert lead.result(HANG_SECONDS) == 2


def test_the_fields_that_link_a_job_to_its_sender_are_not_added_to_a_schedule(client, name):
    def plan(_):
        client.queue(f"{name}-reports").schedule("daily", every="1d", input=1)
        return "scheduled"

    job = client.queue(name, plan, attempts=1).send(1)
    job.cancel()
    job.retry()
    with serving(client):
        assert job.result(HANG_SECONDS) == "scheduled"
