"""Queues under worker crashes, worker pauses and a failover: each job has one result, from its holder at that time.

The checks use the producers' results, the workers' reports, each job's events and the committed log.
"""

import json
import random
import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.committed_log import Replay, committed_log
from chaos.harness.concurrency import peak_units
from chaos.harness.waiting import eventually
from tests.clients.held_units import all_holds
from tests.clients.jobs import (
    ENDS,
    by_key,
    lives,
    require_result,
    require_sound,
    require_told_truly,
    said,
)
from tests.clients.lookups import events, named, process_of, row
from tests.clients.program import ClientProgram
from tests.clients.released import OURS
from tests.clients.task_log import deliveries, refused_late
from tests.clients.worker_group import WorkerGroup
from tests.statemachine.support.ledger import Ledger

LEASE = "5s"  # the client's minimum
DIED = 77  # exit status of a worker that its job crashes
RESULTS_PER_KILL = 30
ATTEMPTS = 20  # more than the number of crashes, so that no job fails

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A dedicated cluster, because the tests read its log at the end."""
    with Cluster(tmp_path / "cluster") as nodes:
        yield nodes.start()


@pytest.fixture
def space(cluster: Cluster) -> Space:
    return cluster.space(permissions=("work", "resource_config", "read"))


class Workers:
    """Workers on every node, one of which is periodically killed and replaced."""

    def __init__(
        self, crowd: WorkerGroup, name: str, places: list[tuple[Node, bool]], version: str = "0.3.0", **options: Any
    ) -> None:
        """`places` gives each worker's node and whether it survives. `options` adds queue options."""
        self._version = version
        self.all: list[ClientProgram] = []
        self.spared: list[ClientProgram] = []
        self.stranded: list[ClientProgram] = []  # their node died, possibly with a response pending
        self._crowd = crowd
        self._name = name
        self._places = places
        self._options = {"lease": LEASE, "concurrency": 3, "attempts": ATTEMPTS, **options}
        self._at: dict[int, ClientProgram] = {}
        self._random = random.Random(name)
        self._next_kill = RESULTS_PER_KILL

    def tend(self, results: int) -> None:
        """Replace dead workers, and kill one when due. `results` is the number of results so far."""
        for place, (node, survives) in enumerate(self._places):
            if place not in self._at or not self._at[place].program.alive:
                kind = ("plain", "async")[place % 2]
                arguments = ("queue_serve.py", node, self._name, kind, json.dumps(self._options))
                self._at[place] = self._crowd.start(self._version, *arguments, survives=survives)
                self.all.append(self._at[place])
                if not survives:
                    self.stranded.append(self._at[place])
        if results >= self._next_kill:
            self._next_kill += RESULTS_PER_KILL
            self._crowd.kill(self._random.choice(self.busy))

    def put_to_sleep(self) -> ClientProgram:
        """Pause a worker in the middle of a job, and exempt it from later kills."""
        while True:
            sleeper = self.busy[0]
            try:
                sleeper.program.pause()
            except ChildProcessError:  # its job has just crashed it
                continue
            if len(said([sleeper], "began")) > len(said([sleeper], "ended")):
                self.spared.append(sleeper)
                return sleeper
            sleeper.program.resume()  # it finished its job before the pause, so no lease of it would expire

    @property
    def ready(self) -> bool:
        """Return whether all living workers are serving and would shut down cleanly."""
        return all(said([program], "serves") for program in self._at.values())

    @property
    def busy(self) -> list[ClientProgram]:
        """Return the living workers that have a job, or all if none has. Exempt workers are left out."""
        living = [one for one in self._at.values() if one.program.alive and one not in self.spared]
        return [one for one in living if len(said([one], "began")) > len(said([one], "ended"))] or living

    @property
    def dead(self) -> list[ClientProgram]:
        return [program for program in self.all if program.program.status not in (None, 0)]


@pytest.mark.parametrize("version", ["0.3.0", OURS])
def test_every_job_has_exactly_one_result(cluster: Cluster, space: Space, tmp_path: Path, version: str) -> None:
    name = "deaths/ü"
    with WorkerGroup(space, tmp_path, RUNSTATE_RUN=name, mortal=DIED) as crowd:
        leader, (first, second) = cluster.leader(), cluster.followers()
        places = [(first, True), (second, True), (first, True), (second, True), (leader, False)]
        workers = Workers(crowd, name, places, version)
        producers = [
            crowd.start(version, "queue_on_and_on.py", node, name, f"by {node.id}", 6) for node in (first, second)
        ]

        def results() -> int:
            count = len(said(producers, "done"))
            workers.tend(count)
            return count

        crowd.more(results, 2 * RESULTS_PER_KILL)
        sleeper = workers.put_to_sleep()
        crowd.over_a_leaders_death(results, RESULTS_PER_KILL)

        def slept_past_its_lease() -> bool:
            lapsed = [event["payload"]["holder"] for event in events(space, first, "task.lapsed")]
            return bool(results()) and any(process_of(holder) == sleeper.program.pid for holder in lapsed)

        crowd.until(slept_past_its_lease)
        sleeper.program.resume()
        crowd.more(results, RESULTS_PER_KILL)
        for program in producers:
            program.program.send(signal.SIGTERM)
        crowd.until(lambda: results() and all(not program.program.alive for program in producers) and workers.ready)
        crowd.terminate()
    assert len(workers.dead) >= 6, "inconclusive: too few workers died"
    _judge(cluster, space, name, workers, said(producers, "done"), said(producers, "sent"))


def _judge(
    cluster: Cluster, space: Space, name: str, workers: Workers, done: list[dict[str, Any]], sent: list[dict[str, Any]]
) -> None:
    node = cluster.nodes[0]
    found = lives(space, node, name)
    require_sound(found)
    # This SDK does not start a job that was delivered while it was paused.
    require_told_truly(found, workers.all, [*workers.dead, *workers.stranded, *workers.spared])
    ids = {line["sent"]: line["id"] for line in sent}
    assert {line["done"] for line in done} == ids.keys(), "a job was lost"
    assert set(ids.values()) == found.keys()
    for line in done:
        require_result(found[ids[line["done"]]], line["result"])
        shown = space.do(node, "GET", f"/tasks/{ids[line['done']]}")
        assert (shown["state"], shown["outcome"]) == ("SUCCEEDED", line["result"])
    lapsed = sum(event["type"] == "task.lapsed" for life in found.values() for event in life)
    assert lapsed, "inconclusive: no job was redelivered"
    digests = cluster.digests()
    assert len(set(digests.values())) == 1, digests
    cluster.stop()
    handed = deliveries(Replay(committed_log(cluster)))
    for task_id, life in found.items():
        one = handed["msg" + task_id[3:]]
        assert len(one.tokens) == sum(event["type"] == "task.started" for event in life)
    for line in done:
        token, decided = handed["msg" + ids[line["done"]][3:]].accepted[-1]
        assert json.loads(json.dumps(decided.arguments["result"]["payload"])) == line["result"], token


def test_deaths_break_no_ceiling_of_what_jobs_need(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    """A delivery's resources become available again when its lease expires, and never earlier."""
    name, slots, units = "needs/ü", 3, 40
    space.do(cluster.nodes[0], "POST", "/permits", {"name": "pool", "units": slots})
    quota = space.do(
        cluster.nodes[0], "POST", "/allowances", {"name": "quota", "unitsLimit": units, "windowSeconds": 1}
    )
    money = {"name": "budget", "currency": "USD", "scale": 2, "limitMinor": "100000"}
    budget = space.do(cluster.nodes[0], "POST", "/budgets", money)["id"]
    needs = {"slots": "pool", "limit": "quota", "budget": {"name": "budget", "reserve": "0.30"}}
    with WorkerGroup(space, tmp_path, RUNSTATE_RUN=name, mortal=DIED) as crowd:
        leader, (first, second) = cluster.leader(), cluster.followers()
        places = [(first, True), (second, True), (first, True), (second, True), (leader, False)]
        workers = Workers(crowd, name, places, **needs)
        producers = [
            crowd.start("0.3.0", "queue_on_and_on.py", node, name, f"by {node.id}", 4) for node in (first, second)
        ]

        def results() -> int:
            workers.tend(count := len(said(producers, "done")))
            return count

        crowd.over_a_leaders_death(results, RESULTS_PER_KILL)
        for program in producers:
            program.program.send(signal.SIGTERM)
        crowd.until(lambda: results() and all(not program.program.alive for program in producers) and workers.ready)
        crowd.terminate()
    found = lives(space, first, name)
    require_sound(found)
    require_told_truly(found, workers.all, [*workers.dead, *workers.stranded])
    # Crashed workers could not report when they acquired their units, but held them for part of the lease.
    assert peak_units(all_holds(workers.all, 3_000_000_000)) == slots, "the limit must be reached but never exceeded"
    starts = sum(event["type"] == "task.started" for life in found.values() for event in life)
    taken = Counter(event["createdAt"][:19] for event in events(space, first, "allowance.consumed"))
    assert taken.total() == starts
    assert max(taken.values()) <= units
    eventually(lambda: not row(space, first, "permits", "pool")["unitsInUse"], within_seconds=15, what="all given back")
    books = Ledger(budget).read(events(space, first, "budget."))
    # A crashed worker does not settle its reservation, even if its job ended. It is released an hour later.
    unsettled = [
        one for one in space.do(second, "GET", f"/budgets/{budget}")["reservations"] if one["state"] == "ACTIVE"
    ]
    lapsed = sum(event["type"] == "task.lapsed" for life in found.values() for event in life)
    assert 0 < len(unsettled) <= lapsed + 3 * (len(workers.dead) + 1), (
        "only workers that crashed or lost their node may leave reservations"
    )
    assert all(one["settleBy"] for one in unsettled)
    # Some had settled the job's cost but not yet released the remainder.
    assert {int(one["reservedMinor"]) for one in unsettled} <= {30, 10}
    assert books.reserved == sum(int(one["reservedMinor"]) for one in unsettled)
    assert 0 <= len(found) - books.spent // 20 <= len(unsettled), "every other job must be charged exactly once"
    assert space.do(second, "GET", f"/allowances/{quota['id']}")["waiting"] == 0


def test_a_late_completion_is_refused_and_changes_nothing(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    """Workers of every release are paused past their lease, then complete jobs that others have taken over."""
    name = "late/ü"
    first, second, third = cluster.nodes
    scope_id = space.do(first, "PUT", f"/runs/{named(name)}", {})["id"]
    space.do(second, "PUT", f"/mailboxes/by-name/{named(name)}", {})
    awake, may_end = tmp_path / "awake", tmp_path / "may end"
    jobs = [{"number": number, "until": [str(awake), str(may_end)]} for number in range(3)]
    with WorkerGroup(space, tmp_path, RUNSTATE_RUN=name) as crowd:
        sleepers = [
            crowd.start("0.3.0", "queue_serve.py", first, name, "async", json.dumps({"lease": LEASE})),
            crowd.start("0.2.0", "admit_on_and_on.py", second, name, scope_id, 5, 1_000),
            crowd.start("0.1.1", "admit_on_and_on.py", third, name, scope_id, 5, 0),
        ]
        producer = crowd.start("0.3.0", "queue_send.py", second, name, "send", json.dumps(jobs), "{}")
        crowd.until(lambda: len(said(sleepers, "began")) == 3)
        for program in sleepers:
            program.program.pause()
        heirs = [crowd.start("0.3.0", "queue_serve.py", node, name, "plain", "{}") for node in (second, third)]
        heirs += [crowd.start("0.2.0", "admit_on_and_on.py", first, name, scope_id, 30, 1_000)]
        crowd.until(lambda: len(said(heirs, "began")) == 3)
        awake.touch()
        for program in sleepers:
            program.program.resume()
        for program in sleepers[1:]:
            assert program.wait_for("code") == "STALE_CLAIM"
        shown = [space.do(third, "GET", f"/tasks/{task_id}") for task_id in producer.wait_for("sent")]
        assert {(view["state"], view["attempt"]) for view in shown} == {("RUNNING", 2)}, (
            "the new holders must keep their jobs"
        )
        may_end.touch()
        outcomes = producer.finish()["outcomes"]
        # The resumed workers continue normally with the next jobs.
        for program in heirs:
            program.program.terminate(within_seconds=40)
        more = [{"number": number, "ms": 300} for number in range(10, 19)]
        after = crowd.start("0.3.0", "queue_send.py", second, name, "send", json.dumps(more), "{}")
        assert {one["result"]["by"] for one in after.finish()["outcomes"]} == {one.program.pid for one in sleepers}
        crowd.terminate()
    assert [one["result"]["attempt"] for one in outcomes] == [2] * 3
    assert {one["result"]["by"] for one in outcomes} <= {program.program.pid for program in heirs}
    found = lives(space, first, name)
    require_sound(found)
    require_told_truly(found, [*sleepers, *heirs])
    keyed = by_key(found)
    keys = {line["began"]: line["key"] for line in said(heirs, "began") if "key" in line}
    for one in outcomes:
        if one["result"]["number"] in keys:
            require_result(keyed[keys[one["result"]["number"]]], one["result"])
    cluster.stop()
    replay = Replay(committed_log(cluster))
    deliveries(replay)
    late = refused_late(replay)
    assert late["messages.complete"] >= 2, late


def test_job_that_crashes_its_worker_exhausts_its_attempts(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    """The job is delivered no more often than its attempt limit allows, and the other jobs complete."""
    name = "poison/ü"
    node = cluster.nodes[1]
    jobs = [{"number": "poison", "dies": 99}, *({"number": number} for number in range(5))]
    options = json.dumps({"lease": LEASE, "attempts": 2})
    with WorkerGroup(space, tmp_path, RUNSTATE_RUN=name, mortal=DIED) as crowd:
        workers = [crowd.start("0.3.0", "queue_serve.py", node, name, "plain", options)]
        producer = crowd.start("0.3.0", "queue_send.py", cluster.nodes[2], name, "async", json.dumps(jobs), "{}")

        def ended() -> bool:
            if not workers[-1].program.alive:
                workers.append(crowd.start("0.3.0", "queue_serve.py", node, name, "plain", options))
            return not producer.program.alive

        crowd.until(ended)
        crowd.terminate()
    poison, *others = producer.finish()["outcomes"]
    assert (poison["failed"], poison["reason"]) == ("attempts_exhausted", "attempts_exhausted")
    assert [one["result"]["number"] for one in others] == list(range(5))
    assert [program.program.status for program in workers] == [DIED, DIED, 0]
    found = lives(space, node, name)
    require_sound(found)
    require_told_truly(found, workers)
    (failed,) = [life for life in found.values() if life[-1]["type"] == "task.failed"]
    assert [event["type"] for event in failed] == [
        "task.submitted", "task.started", "task.lapsed", "task.started", "task.lapsed", ENDS[1]
    ]  # fmt: skip
