"""Three levels of a framework's agents run on a real cluster, and repeat nothing through four incidents."""

import shutil
import sys
from contextlib import ExitStack, closing

import pytest

import runstate
from chaos.harness import node_sdk
from chaos.harness.builds import tree_environ
from chaos.harness.cluster import Cluster
from chaos.harness.waiting import HANG_SECONDS, eventually
from tests.quiet import MOCK_HOST, assert_quiet, showing_warnings
from tests.typescript.peers import NODE_PROGRAMS, Peer


@pytest.fixture(params=["pydantic-ai", "AI SDK"])
def command(request):
    if request.param == "pydantic-ai":
        return [sys.executable, "-m", "tests.frameworks.tree_worker"]
    if problem := node_sdk.node_problem():
        pytest.skip(problem)
    node_sdk.ensure_built()
    return [shutil.which("node"), str(NODE_PROGRAMS / "tree-worker.js")]


def test_a_tree_finishes_through_a_worker_kill_a_leader_kill_a_deploy_and_a_purge(provider, command, tmp_path):
    workers = []

    def start_worker(version):
        environ = showing_warnings(tree_environ() | space.environ() | {"RUNSTATE_RUN": "refunds"})
        worker = Peer("worker", [*command, str(version)], tmp_path / f"{len(workers)}.log", environ=environ)
        workers.append(stack.enter_context(closing(worker)))

    def wait_until_paused(count):
        def is_asleep():
            tasks = space.do(cluster.leader(), "GET", "/tasks")["tasks"]
            return ["delayedUntil" in task for task in tasks if task["state"] != "SUCCEEDED"] == [True] * count

        eventually(is_asleep, what=workers[-1].log_tail)

    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(tmp_path / "cluster")).start()
        space = cluster.space("refunds")
        client = stack.enter_context(
            runstate.Runstate(endpoints=cluster.urls, space_id=space.id, api_key=space.key, run="refunds")
        )
        lead = client.queue("leads").send("17 18")
        start_worker(1)
        clerks = {each["order"]: client.queue("clerks").job(each["job"]) for each in workers[0].wait_for("asked", 2)}
        eventually(lambda: all(job.status().state == "delayed" for job in clerks.values()), what="the clerks to wait")
        workers[0].kill()  # usually before the managers and the lead have paused

        start_worker(1)
        wait_until_paused(5)
        cluster.leader().program.kill()
        clerks["17"].send("approval", 12)
        wait_until_paused(3)

        workers[1].close()
        start_worker(2)
        leader = cluster.leader()
        purge = space.do(leader, "POST", "/purges", {"scopeId": client.run_id(), "resultsOlderThanSeconds": 0})
        eventually(lambda: space.do(leader, "GET", f"/purges/{purge['id']}")["state"] == "DONE", what="the purge")
        with pytest.raises(runstate.NotFoundError):
            clerks["17"].status()
        clerks["18"].send("approval", 40)
        assert lead.result(HANG_SECONDS) == "12 for 17, 40 for 18"

    for kind in ("asked", "paid"):
        assert sorted(each["order"] for worker in workers for each in worker.reports(kind)) == ["17", "18"]
    assert len(provider.requests) == 10  # two for each agent
    assert_quiet(workers[0].output() + workers[2].output(), MOCK_HOST)
