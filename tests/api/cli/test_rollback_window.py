"""The commands against real nodes that `max_feature_level` holds at the previous level."""

import json

import pytest

from chaos.harness.cli import operator_flags
from chaos.harness.cluster import Cluster
from chaos.harness.waiting import eventually
from tests.api.support.cli import run

REFUSAL = (
    "runstate: this command needs feature level 9, but the cluster is at level 8 (nothing was changed). Upgrade every "
    "node and remove the node option `max_feature_level`. The cluster then raises its level by itself.\n"
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("held") / "cluster", count=1, options={"max_feature_level": 8}) as nodes:
        yield nodes.start()


@pytest.fixture(scope="module")
def space(cluster):
    space = cluster.space("research")
    node = cluster.nodes[0]
    run_id = space.do(node, "PUT", "/runs/nightly", {})["id"]
    queue_id = space.do(node, "PUT", "/mailboxes/by-name/q", {})["id"]
    space.do(node, "PUT", "/permits/by-name/p", {"units": 1})
    space.do(node, "POST", "/tasks", {"scopeId": run_id, "mailboxId": queue_id, "taskKey": "job"})
    return space


@pytest.mark.parametrize(
    "command",
    [
        "send job approval 1",
        "answer qst_1 true",
        "cancel job",
        "wake job",
        "retry --all",
        "stop nightly",
        "purge --all",
        "pause q",
        "resume q",
        "unschedule q daily",
        "limits set p --max 2",
        "limits delete p",
        "meter -- true",
    ],
)
def test_a_command_that_changes_work_is_refused_before_it_prompts_or_writes(cluster, space, tmp_path, command):
    events = space.do(cluster.nodes[0], "GET", "/events")["events"]
    result = run(tmp_path, *command.split(), environ=space.environ() | {"HOME": str(tmp_path)})
    assert (result.status, result.out, result.err) == (70, "", REFUSAL)
    assert space.do(cluster.nodes[0], "GET", "/events")["events"] == events


@pytest.mark.parametrize(
    "command", ["runs", "jobs", "queues", "failed", "limits", "events", "spending", "questions", "usage", "explain job"]
)
def test_reads_work(space, tmp_path, command):
    result = run(tmp_path, *command.split(), "--json", environ=space.environ())
    assert result.status == 0, result.err


def test_an_operator_manages_the_cluster_and_learns_what_holds_it_back(cluster, space, tmp_path):
    def operate(*command):
        result = run(tmp_path, *command, *operator_flags(cluster))
        assert result.status == 0, result.err
        return result.out

    for command in (["status"], ["cluster", "feature-level"]):
        assert "raises itself from feature level 8 to 9 once" in operate(*command)
    assert "voter" in operate("member", "list")
    created = json.loads(operate("space", "create", "other", "--json"))["id"]
    operate("space", "change", created, "--max-records", "5000")
    key = json.loads(operate("key", "create", "--space", created, "--json"))["id"]
    operate("key", "revoke", key, "--space", created)
    operate("backup", "backup")
    assert run(tmp_path, "verify", "backup").status == 0


def test_an_export_is_imported_only_once_the_cluster_has_risen(tmp_path):
    with Cluster(tmp_path / "cluster", count=1, options={"max_feature_level": 8}) as cluster:
        (node,) = cluster.start().nodes
        flags = operator_flags(cluster)
        assert run(tmp_path, "space", "export", cluster.space("research").id, "export", *flags).status == 0
        spaces = run(tmp_path, "space", "list", *flags).out
        refused = run(tmp_path, "space", "import", "export", *flags)
        assert (refused.status, refused.err) == (70, REFUSAL)
        assert run(tmp_path, "space", "list", *flags).out == spaces
        assert not (tmp_path / "export.progress").exists()

        cluster.stop()
        cluster.configure(node, max_feature_level=9)
        cluster.restart([node])
        eventually(
            lambda: "uses feature level 9" in run(tmp_path, "cluster", "feature-level", *flags).out, what="the raise"
        )
        assert run(tmp_path, "space", "import", "export", *flags).status == 0
