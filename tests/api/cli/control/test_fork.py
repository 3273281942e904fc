"""`runstate fork` and `runstate export`, for a job that `runstate jobs` has found."""

import json
from pathlib import Path

import pytest

from runstate._core.values import payloads
from tests.api.support.durable_job import DurableJob

PAGE = "word " * 20_000


@pytest.fixture
def job(space, tmp_path):
    """A job that has succeeded after an approval, with a step's result in the payload store."""
    job = DurableJob(space.do, shown_as="Ticket 17").start()
    job.step("read", {"stored": payloads.pack(str(tmp_path / "store"), PAGE, "the page")})
    question = job.ask("Refund $40?")
    job.send(question, True)
    job.record("outcome", {}, ends=3, receives=1)
    job.model()
    job.settle("steps", format=1, keepMs=3_600_000)
    job.settle("complete", result={"payload": "Refunded."})
    return job


def test_search_finds_jobs_in_every_state_newest_first(space, job):
    newer = DurableJob(space.do, "ticket-170").id
    DurableJob(space.do, "ticket-18")

    def found(*flags):
        return [task["id"] for task in json.loads(space.run("jobs", "--json", *flags).out)]

    assert found("--search", "TICKET-17", "--since", "1h") == [newer, job.id]
    assert found("--search", "ticket", "--state", "succeeded") == [job.id]
    assert found("--until", "1h") == found("--build", "3f2a") == []
    assert "its state is SUCCEEDED" in space.run("explain", "Ticket 17").out


def test_fork_asks_first_and_keeps_an_answer_only_with_the_flag(space, job):
    command = ("fork", "Ticket 17", "--from-step", "5")
    assert "pass --yes" in space.run(*command).err
    assert "--keep-answers" in space.run(*command, "--yes").err
    fork = json.loads(space.run(*command, "--yes", "--keep-answers", "--json").out)
    assert f"It is a fork of {job.id}, whose records up to 4 it has" in space.run("explain", fork["id"]).out


def test_export_writes_a_private_file_with_the_values_of_the_payload_store(space, job, monkeypatch, tmp_path):
    assert "RUNSTATE_PAYLOAD_STORE" in space.run("export", job.id, "job.json").err
    assert not Path("job.json").exists()
    monkeypatch.setenv("RUNSTATE_PAYLOAD_STORE", str(tmp_path / "store"))
    assert space.run("export", "Ticket 17", "job.json").status == 0
    file = json.loads(Path("job.json").read_text())
    assert (file["input"], file["job"]["outcome"], [*file["payloads"].values()]) == ("Refund?", "Refunded.", [PAGE])
    assert Path("job.json").stat().st_mode & 0o077 == 0
    assert json.loads(space.run("export", job.id).out) == file
