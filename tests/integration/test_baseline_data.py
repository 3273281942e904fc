"""This build reads a data directory, a backup and an export written by the baseline build, without loss.

The baseline writes them during the test, because records in checked-in files would outlive their retention periods.
"""

import json
import shutil
import subprocess
import sys

import pytest

from chaos.harness.builds import cli_module, tree_environ
from chaos.harness.cli import run as cli
from chaos.harness.ports import PortBlock
from runstate import ConflictError, Runstate
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from tests.earlier_build import baseline_tree
from tests.integration.test_up import up

pytestmark = pytest.mark.slow


WRITE = """
import os, runstate

rs = runstate.Runstate(run="nightly")
rs.setup(limits={"search": {"max": 60, "per": "minute"}}, slots={"gpu": {"max": 2}})

@rs.once
@rs.budget("llm", reserve=0.40, cost=lambda _: 0.31, limit=50)
def research(company):
    return {"company": company, "employees": 120}

research("acme")
run = rs.scopes.join("nightly")
rs.queue("pages").send("finished")
run.mailbox("pages").admit().delivery.complete(result={"payload": 17})
rs.queue("pages").send("x" * 60_000)
run.timers.create(name="report", after_seconds=86_400)
run.claim("deploy").acquire(lease_seconds=3600)
os._exit(0)  # leaves the claim held
"""
WRITE_AFTER_SNAPSHOT = "import runstate; runstate.Runstate(run='nightly').once(lambda: 'in the WAL', name='late')()"


@pytest.fixture(scope="module")
def port():
    with PortBlock() as block:
        yield block.ports[0]


@pytest.fixture(scope="module")
def written(tmp_path_factory, port):
    """The folder with the baseline's `here` (three nodes), `backup` and `export`, and the variables of its space."""
    baseline, folder = baseline_tree(1), tmp_path_factory.mktemp("written")
    with up(folder, port, tree=baseline) as started:
        variables = started.wait_ready()
        environ = {**tree_environ(), **variables, "PYTHONPATH": f"{baseline}:{baseline}/sdk"}
        for arguments in (
            ("-c", WRITE),
            ("-m", cli_module(baseline), "space", "export", variables["RUNSTATE_SPACE_ID"], "export", "--data", "here"),
            ("-m", cli_module(baseline), "backup", "backup", "--data", "here"),
            ("-c", WRITE_AFTER_SNAPSHOT),
        ):
            subprocess.run([sys.executable, *arguments], cwd=folder, env=environ, check=True, timeout=60)
        for node in started.children():  # a crash, so that the WAL has to be replayed
            node.kill()
    assert list(folder.glob("here/*/data/image/image-*/data.mdb"))
    return folder, variables


def connect(variables, **options):
    known = {"api_key": variables["RUNSTATE_API_KEY"], "space_id": variables["RUNSTATE_SPACE_ID"]}
    return Runstate(run="nightly", endpoints=variables["RUNSTATE_ENDPOINTS"], **(known | options))


def check_contents(rs):
    @rs.once
    def research(company):
        pytest.fail("the stored result was not found")

    run = rs.scopes.join("nightly")
    assert research("acme") == {"company": "acme", "employees": 120}
    assert rs.queue("pages").send("finished").result(timeout=5) == 17
    assert run.mailbox("pages").admit().delivery.data == "x" * 60_000
    assert run.pool("gpu").status()["unitsTotal"] == 2
    assert run.quota("search").take()["remaining"] == 59
    assert run.budget("llm").status()["spentMinor"] == "31"
    rs.budget("llm", lambda: None, reserve=0.0004, limit=50)()
    assert run.budget("llm").status()["spent"] == "0.3104"


def command(folder, *arguments):
    ran = cli(folder, *arguments, "--data", "here")
    assert ran.status == 0, ran.err
    return ran.out.strip()


def test_inspect_reads_the_data_directory(written):
    folder, _ = written
    printed = {"wal": "", "snapshot": ""}
    for part in printed:
        for node in ("n1", "n2", "n3"):  # any one node may have lagged at the crash
            ran = cli(folder, "inspect", part, f"here/{node}/data", "--payloads")
            assert ran.status == 0 or "no complete snapshot" in ran.err, ran.err
            assert "<undecodable>" not in ran.out
            printed[part] += ran.out
    assert "in the WAL" in printed["wal"]
    lines = [json.loads(line) for line in printed["snapshot"].splitlines()]
    claims = [line["record"] for line in lines if line["table"] == "claims"]
    assert {(claim["key"], claim["lease"]["token"]) for claim in claims} == {("deploy", "<masked>")}


def test_up_opens_the_data_directory_and_raises_the_feature_level(written, port):
    folder, variables = written
    with up(folder, port) as started, connect(variables) as rs:
        assert started.wait_ready() == variables
        assert f"raised the feature level to {FEATURE_LEVEL}" in started.program.output()
        assert json.loads(command(folder, "cluster", "feature-level", "--json"))["featureLevel"] == FEATURE_LEVEL
        check_contents(rs)
        assert rs.once(lambda: "computed again", name="late")() == "in the WAL"
        with pytest.raises(ConflictError):
            rs.scopes.join("nightly").claim("deploy").acquire()


def test_the_backup_restores(written, port, tmp_path):
    folder, variables = written
    with up(tmp_path, port, "--restore", str(folder / "backup")) as started, connect(variables) as rs:
        started.wait_ready()
        assert f"raised the feature level to {FEATURE_LEVEL}" in started.program.output()
        check_contents(rs)


def test_the_export_imports(written, port, tmp_path):
    shutil.copy(written[0] / "export", tmp_path)
    with up(tmp_path, port, "--nodes", "1") as started:
        variables = started.wait_ready()
        space_id = command(tmp_path, "space", "import", "export")
        key = json.loads(command(tmp_path, "key", "create", "--space", space_id, "--json"))["key"]
        command(tmp_path, "space", "export", space_id, "again")
        before, after = ((tmp_path / name).read_text().splitlines() for name in ("export", "again"))
        assert [json.loads(line)["type"] for line in after] == [json.loads(line)["type"] for line in before]
        with connect(variables, space_id=space_id, api_key=key) as rs:
            check_contents(rs)
