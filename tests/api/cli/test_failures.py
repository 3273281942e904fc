"""What the commands say about failure hooks, sub-agents and kept inputs."""

import json

from tests.api.support.durable_job import DurableJob


def test_a_job_names_its_unfinished_hook_which_keeps_it_from_a_purge_and_a_retry(space):
    job = DurableJob(space.do).add_hook().start()
    job.append("step")
    job.fail()
    hook = job.start_hook()
    explained = space.run("explain", job.id).out
    assert f"Its failure hook in queue 'ticket-17.on_failure' is job {hook['taskId']}. A retry has to wait" in explained
    assert "--from-step" not in explained
    assert f"It is the failure hook of {job.id}" in space.run("explain", hook["taskId"]).out
    assert "has yet to undo its steps" in space.run("retry", job.id).err
    assert "Omit --from-step" in space.run("retry", job.id, "--from-step=1", "--yes").err
    space.run("stop", "support", "--yes")
    assert "a failure hook in queue 'ticket-17.on_failure' has yet" in space.run("purge", "support", "--yes").err


def test_bulk_retry_says_how_many_sub_agents_it_has_left_out(space):
    lead = DurableJob(space.do).start()
    flight = DurableJob(space.do, "flight", parentId=lead.id).start()
    flight.fail()
    space.do("POST", f"/tasks/{flight.id}/receive-failure", {})
    DurableJob(space.do, "receipt", parentId=lead.id).start().fail()
    DurableJob(space.do, "ticket-18").start().fail()
    lead.settle("complete")
    skipping = space.run("retry", "--all", "--skip-sub-agents", "--json").out
    assert json.loads(skipping) == {"changed": 1, "skipped": 0, "leftOut": 2}
    assert space.run("retry", "--all").out.startswith("retried 1 job; left out 1 that a lead may have replaced")
    assert space.run("retry", "--all", "--no-skip-sub-agents").out == "retried 1 job\n"
    assert "applies only to --all" in space.run("retry", lead.id, "--skip-sub-agents").err


def test_kept_history_shows_the_input_only_with_the_content(space):
    job = DurableJob(space.do).start()
    job.settle("steps", format=1, keepMs=60_000, records=[{"number": 1, "kind": "step", "body": ""}])
    job.settle("complete")
    assert "Refund?" in space.run("explain", job.id, "--content").out
    assert "Refund?" not in space.run("explain", job.id).out
