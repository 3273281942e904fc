"""This tree's SDKs resume or replay each release's durable jobs. `released/__init__.py` describes the files."""

import json
import re
import zipfile

import pytest

import runstate
from chaos.harness import node_sdk
from chaos.harness.builds import ROOT
from runstate.llm.formats import FORMATS
from runstate.llm.requests import api_of

pytest.register_assert_rewrite("tests.sdk.durable.released.archives", "tests.sdk.durable.released.imports")

from tests.sdk.durable.released import archives, imports  # noqa: E402
from tests.sdk.durable.released.calls import model_calls  # noqa: E402

BEFORE_DURABLE_JOBS = {"0.1.0"}
BEFORE_EXPORTED_JOBS = {"0.2.0", "0.3.0", "0.3.0-2", "0.4.0", "0.5.0", "0.6.0"}
WITH_EXPORTED_JOBS = [name for name in archives.releases() if name not in BEFORE_EXPORTED_JOBS]
# Formats 1 to 4. The archives from 0.6.0 on have unfinished failure hooks, which an export refuses.
EXPORTED = ["0.2.0", "0.3.0-2", "0.4.0", "0.5.0"]

# By file of 0.4.0: the call that defines every queue, and what makes the durable ones agents with a stream.
TO_STREAMING = {
    "scenario.py": (
        "return lambda function: client.queue(",
        'options["stream"] = options.pop("durable", False); '
        'return lambda function: (client.agent if options["stream"] else client.queue)(',
    ),
    "scenario.mjs": (
        "return client.queue(",
        "options.stream = options.durable; delete options.durable; return client[options.stream ? 'agent' : 'queue'](",
    ),
}
# By file of 0.6.0: a producer that finds a parked job by its input, and its form after the changelog's upgrade step.
UPGRADED_PRODUCERS = {
    "builds.py": ("client.agent(name, **OPTIONS).send(", 'client.agent(name, **OPTIONS, ttl="365d").send('),
    "builds.mjs": ("client.agent(name, OPTIONS).send(", "client.agent(name, { ...OPTIONS, ttl: '365d' }).send("),
}
# The same for a hook that does not state `undo`.
UPGRADED_HOOKS = {
    "hooks.py": ("on_failure(native(notify), ", "on_failure(native(notify), undo=False, "),
    "hooks.mjs": ("onFailure(notify, OPTIONS)", "onFailure(notify, { undo: false, ...OPTIONS })"),
}


@pytest.fixture(params=archives.WORKERS)
def worker(request):
    if request.param == "typescript" and (problem := node_sdk.node_problem()):
        pytest.skip(f"the TypeScript SDK is not tested: {problem}")
    return request.param


def extract(version, worker, folder):
    """Unpack an archive, and return what it has stored about a worker."""
    with zipfile.ZipFile(archives.releases()[version]) as archive:
        archive.extractall(folder)
    if version == "0.6.0":
        edit(folder, UPGRADED_PRODUCERS | UPGRADED_HOOKS)
    return json.loads((folder / f"{worker}.json").read_text())


def edit(folder, edits):
    """Replace one text in each of some files."""
    for name, (old, new) in edits.items():
        before, after = (folder / name).read_text().split(old)
        (folder / name).write_text(before + new + after)


@pytest.mark.slow
@pytest.mark.parametrize("version", archives.releases())
def test_resumes_the_jobs_of_a_release(version, worker, tmp_path):
    stored = extract(version, worker, tmp_path)
    archives.check(stored, archives.resume(tmp_path, worker, stored))


@pytest.mark.slow
@pytest.mark.parametrize("version", WITH_EXPORTED_JOBS)
def test_replays_the_exported_jobs_of_a_release(version, worker, tmp_path):
    stored = extract(version, worker, tmp_path)["replayed"]
    assert stored.keys() == {f"{worker}.{name}.job" for name in ("short", "failed", "solved")}
    assert archives.replay(tmp_path, worker, list(stored)) == stored


@pytest.mark.slow
@pytest.mark.parametrize("version", EXPORTED)
def test_resumes_the_jobs_of_a_release_after_an_import(version, worker, tmp_path):
    stored = extract(version, worker, tmp_path)
    imports.check(stored, imports.resume(tmp_path, worker, stored))


@pytest.mark.slow
def test_resumes_the_jobs_of_a_release_after_their_queues_get_streams(worker, tmp_path):
    stored = extract("0.4.0", worker, tmp_path)
    edit(tmp_path, TO_STREAMING)
    archives.check(stored, archives.resume(tmp_path, worker, stored))


def test_every_earlier_release_has_histories():
    """The current version may still be unreleased."""
    released = set(re.findall(r"^## \[(\d[^]]*)\]", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE))
    assert archives.releases()
    assert released - BEFORE_DURABLE_JOBS - {runstate.__version__} <= set(archives.releases())


def test_the_next_release_records_every_api_format():
    """An earlier release cannot record a new format. Add one to `released/calls.py` and `llm_conversations.json`."""
    unrecorded = {"images", "audio"}  # the meter only charges these
    assert {api_of(call["path"]) for call in model_calls()["same"]} == set(FORMATS) - unrecorded


@pytest.mark.parametrize(
    ("edited", "found"), [([], "0.3.0-2"), (["waits.py"], "0.3.0-2"), (["waits.py", "waits.mjs"], None)]
)
def test_the_recorder_notices_a_program_that_was_not_extended(edited, found, tmp_path):
    with zipfile.ZipFile(archives.releases()["0.3.0-2"]) as archive:
        archive.extractall(tmp_path)
    for name in edited:
        (tmp_path / name).write_text("another scenario")
    assert archives.find_same_program(tmp_path) == found


@pytest.mark.slow
def test_the_next_release_can_record_its_jobs(worker, tmp_path):
    archives.copy_programs(tmp_path)
    archives.record(tmp_path, worker)


def test_an_archive_includes_the_payload_store(tmp_path):
    folder = tmp_path / "recorded"
    for name in ("program.py", "payloads/0a.json", "__pycache__/steps.pyc"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    archives.pack(folder, tmp_path / "next.zip")
    with zipfile.ZipFile(tmp_path / "next.zip") as archive:
        assert archive.namelist() == ["payloads/0a.json", "program.py"]
