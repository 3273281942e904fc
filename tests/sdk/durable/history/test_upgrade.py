"""Durable jobs pass between workers of the previous release and of this tree, as in a rolling upgrade or its rollback.

Old and new workers take turns, each on another day, and serve all jobs together. An order has four parts, with a wait
after each but the last, and is named after the SDKs that its parts are offered to:

1. A fallback, and a model call with the date in its system prompt.
2. A child job, a step, and the start of the step `pay`, which makes another dated call.
3. Still in `pay`: a fallback.
4. A step in `pay`.

Once a new worker has run a part, the history has a format that old workers skip.
"""

import json
import shutil
import subprocess
import sys
from collections import defaultdict
from contextlib import closing, contextmanager
from itertools import product

import pytest

import runstate.testing
from chaos.harness import node_sdk
from chaos.harness.builds import ROOT, tree_environ
from chaos.harness.waiting import eventually
from tests.earlier_build import baseline_tree
from tests.typescript.peers import NODE_PROGRAMS, Peer

pytestmark = pytest.mark.slow

OLD_LEVEL = 8  # whose baseline has the SDKs of 0.6.0
ORDERS = {"-".join(sdks): sdks for sdks in product(("old", "new"), repeat=4)}
EFFECTS = [
    *("triage by gpt-4o", "triage by gpt-4o-mini", "plan by gpt-4o-mini"),
    *("lookup", "reserve", "quote by gpt-4o-mini"),
    *("review by gpt-4o", "review by gpt-4o-mini"),
    "pay",
]


def python_workers(_):
    """Return the command and the environment of each SDK's worker."""
    command = [sys.executable, str(ROOT / "tests/sdk/programs/upgrade_worker.py")]
    trees = {"old": baseline_tree(OLD_LEVEL), "new": ROOT}
    return {sdk: (command, {"PYTHONPATH": str(tree / "sdk")}) for sdk, tree in trees.items()}


def node_workers(folder):
    if problem := node_sdk.node_problem():
        pytest.skip(f"the TypeScript SDK is not tested: {problem}")
    node_sdk.ensure_built()
    # In a package, its own name refers to itself. So a copy of the program in the old package imports that.
    old = shutil.copytree(baseline_tree(OLD_LEVEL) / "sdk/typescript", folder / "old")
    build_without_type_check(old)
    for name in ("upgrade-worker.js", "output.js"):
        shutil.copy(NODE_PROGRAMS / name, old)
    folders = {"old": old, "new": NODE_PROGRAMS}
    return {sdk: ([shutil.which("node"), str(each / "upgrade-worker.js")], {}) for sdk, each in folders.items()}


def build_without_type_check(package):
    """Build `dist/` like scripts/build.js, but with esbuild alone, because tsc would cost more than the whole test."""

    def esbuild(*arguments):
        command = [node_sdk.PACKAGE / "node_modules/.bin/esbuild", "--log-level=error", "--platform=node", *arguments]
        return subprocess.run(command, cwd=package, stdout=subprocess.PIPE, text=True, check=True).stdout

    esbuild(*(path for path in package.glob("src/**/*.ts") if ".d" not in path.suffixes), "--outdir=dist")
    esbuild("src/llm/langchain-limiter.cts", "--format=cjs", "--outfile=dist/llm/langchain-limiter.cjs")
    thread = esbuild("dist/leases/thread-main.js", "--bundle", "--format=cjs")
    (package / "dist/leases/thread-source.js").write_text(f"export const THREAD_SOURCE = {json.dumps(thread)};\n")


class Upgrade:
    """The jobs of one language, and what their workers have reported.

    Attributes:
        jobs: The handles, by name.
        first_ids: The ID under which each approval was sent.
        skipped: The state of an order after each old worker that should have skipped it.
    """

    def __init__(self, server, workers, folder):
        self.jobs, self.first_ids, self.skipped = {}, {}, defaultdict(list)
        self._server, self._workers, self._folder = server, workers, folder
        client = server.client(run="upgrade")
        self._orders, self._approvals = client.queue("orders"), client.queue("approvals")
        self._peers, self._parts, self._left = [], dict.fromkeys(ORDERS, 0), set()

    def play(self):
        """The orders take eight workers. The first two also serve the approvals."""
        for name in ("first generation", "second generation"):
            self.jobs[name] = self._approvals.send(name)
            self.first_ids[name] = self.jobs[name].id
        self._cancel_and_retry("second generation")
        with self._worker("old"):
            self._run_orders("old")
            self._wait_for(self.first_ids)
        for name in self.first_ids:
            self._cancel_and_retry(name)
        with self._worker("new"):
            self._run_orders("new")
            for approver in ("lead", "director"):  # the last replay finds a record of the new worker
                self._wait_for(self.first_ids)
                self._approve(approver)
            self._wait_for(self.first_ids)
        for sdk in ("old", "new") * 3:
            with self._worker(sdk):
                self._run_orders(sdk)

    def needs_new_worker(self, order, part):
        """Return whether old workers skip an order's history when this part, counted from 0, is due."""
        return "new" in ORDERS[order][:part]

    def reported(self, kind, job):
        return [each["value"] for peer in self._peers for each in peer.reports(kind) if each["job"] == job]

    def result(self, name):
        status = self.jobs[name].status()
        assert status.state == "succeeded", f"{name}: {status}"
        return self.jobs[name].result()

    @contextmanager
    def _worker(self, sdk):
        (command, environ), day = self._workers[sdk], len(self._peers) + 1
        environ = tree_environ() | self._server.environ() | environ
        environ |= {"RUNSTATE_RUN": "upgrade", "SDK": sdk, "TODAY": f"2027-01-0{day}"}
        with closing(Peer(sdk, command, self._folder / f"{day}-{sdk}.log", environ=environ)) as peer:
            self._peers.append(peer)
            yield
            peer.terminate()  # a killed worker could take a job with it, through a poll that is still open
        for order in self._left:
            self.skipped[order].append(self.jobs[order].status().state)

    def _run_orders(self, sdk):
        """Run all parts that are due for this SDK.

        What an old worker must skip is offered first. So it has passed over those when it finishes the others.
        """
        if sdk == "new":
            self._wait_for(self._left)
            self._left = set()
        else:
            self._left = {order for order in self._due(sdk) if self.needs_new_worker(order, self._parts[order])}
            self._offer(self._left)
        while orders := self._due(sdk):
            self._offer(orders)
            self._wait_for(orders)

    def _due(self, sdk):
        parts = self._parts.items()
        return [order for order, part in parts if ORDERS[order][part : part + 1] == (sdk,) and order not in self._left]

    def _offer(self, orders):
        for order in orders:
            if order not in self.jobs:
                self.jobs[order] = self._orders.send(order)
            elif self.jobs[order].status().state == "delayed":  # a failed job is left for the tests to report
                self.jobs[order].send("next", True)
            self._parts[order] += 1

    def _cancel_and_retry(self, name):
        self.jobs[name].cancel()
        self.jobs[name].retry()

    def _approve(self, approver):
        for name in self.first_ids:
            if self.jobs[name].status().state == "delayed":
                self._approvals.job(self.reported("email", name)[0]).send("approval", approver)

    def _wait_for(self, names):
        """Wait until each job has reached its next wait, or has ended."""
        peer = self._peers[-1]
        for name in names:

            def is_at_rest(job=self.jobs[name]):
                assert peer.alive, peer.log_tail()
                return job.status().state not in ("waiting", "running")

            eventually(is_at_rest, what=lambda n=name: f"{n} on {peer.log_tail()}")


@pytest.fixture(scope="module", params=[python_workers, node_workers], ids=["python", "typescript"])
def upgrade(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("upgrade")
    workers = request.param(folder)
    with runstate.testing.server() as server:
        played = Upgrade(server, workers, folder)
        played.play()
        yield played


def test_job_passes_between_old_and_new_workers_in_any_order_without_a_repeat(upgrade):
    for order in ORDERS:
        result, effects = upgrade.result(order), upgrade.reported("effect", order)
        assert [name for name, _ in effects] == EFFECTS, order
        assert result == [value for _, value in effects], order


def test_step_keeps_its_key_whichever_worker_began_it(upgrade):
    keys = {order: upgrade.reported("key", order) for order in ORDERS}
    assert keys == {order: seen[:1] * 3 for order, seen in keys.items()}
    assert len({seen[0] for seen in keys.values()}) == len(ORDERS)


def test_key_has_at_most_39_characters(upgrade):
    assert max(len(upgrade.reported("key", order)[0]) for order in ORDERS) <= 39


def test_old_worker_resumes_a_history_unless_it_has_a_later_format(upgrade):
    for order, sdks in ORDERS.items():
        expected = ["new" if upgrade.needs_new_worker(order, part) else sdk for part, sdk in enumerate(sdks)]
        assert upgrade.reported("start", order) == expected, order
        assert upgrade.skipped[order] == ["waiting"] * (sdks.count("old") - expected.count("old")), order


@pytest.mark.parametrize("name", ["first generation", "second generation"])
def test_retried_job_keeps_the_id_that_it_saw_under_an_old_worker(upgrade, name):
    [emailed] = upgrade.reported("email", name)
    assert emailed == upgrade.first_ids[name]
    assert upgrade.result(name) == ["lead", "director", emailed]
    assert upgrade.reported("start", name) == ["old", "new", "new", "new"]
