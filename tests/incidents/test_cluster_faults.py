"""A user's program with default leases repeats no work when its cluster is away, or slow after a failover.

These rows use real nodes, because a test server's lease clock does not stand still. The SDKs' timers are real too, so
all rows share one wait: each has a space in one of two clusters, and both clusters fail at the same time.
"""

import logging
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import pytest

import runstate
from chaos.harness import node_sdk
from chaos.harness.cluster import Cluster
from chaos.testbed.background_loop import BackgroundLoop
from chaos.testbed.proxy import Link
from tests.incidents.scene import Scene
from tests.incidents.test_incidents import CONCURRENT_ROWS, KINDS, Row, Step, charges, check_charges
from tests.incidents.workers import worker_starters

pytestmark = pytest.mark.slow

DEFAULT_LEASE_SECONDS = 30
FAULT_SECONDS = 40  # longer than a default lease, and than the default timeout of a request
RENEWAL_SECONDS = 11  # longer than an attempt of any other request, and short enough to keep a lease


@dataclass(frozen=True)
class Space:
    url: str
    api_key: str
    space_id: str


class FaultyCluster(Cluster, ABC):
    """Three nodes, which the workers reach through proxies."""

    def __init__(self, directory: Path, background: BackgroundLoop) -> None:
        super().__init__(directory)
        self.links = [Link(background, node.url.removeprefix("http://"), node.id) for node in self.nodes]
        self.endpoints = [f"http://{link.address}" for link in self.links]
        for node, endpoint in zip(self.nodes, self.endpoints, strict=True):
            self.configure(node, advertise=endpoint)

    @abstractmethod
    def fail(self) -> None:
        """Begin the fault, which lasts until `heal`."""

    def heal(self) -> None:
        for link in self.links:
            link.renewal_delay_s = 0
        super().heal()


class Outage(FaultyCluster):
    def fail(self) -> None:
        """The remaining node responds with errors, and the others not at all."""
        for node in [self.leader(), self.followers()[0]]:
            node.program.kill()


class SlowFailover(FaultyCluster):
    def fail(self) -> None:
        leader = self.leader()
        for link in self.links:
            link.renewal_delay_s = RENEWAL_SECONDS
        leader.program.kill()


# What the provider does with the held calls when the fault begins. It replies to the others when the fault is over.


def keeps_running(scene: Scene) -> None:
    pass


def ends(scene: Scene) -> None:
    scene.provider.release()


def starts_next_call(scene: Scene) -> None:
    """The reply asks for another turn, because the row has `mid_step`."""
    scene.provider.release()


def fails_once(scene: Scene) -> None:
    scene.provider.reject(scene.row.step.name)


@dataclass(frozen=True)
class Case:
    """A program during a fault.

    Attributes:
        pauses: Whether the lead gives up its worker while it waits for its sub-agents.
        resumes: Whether the job has no grace and needs the cluster to go on, so that a second attempt finishes it.
    """

    fault: type[FaultyCluster]
    program: str
    step: Step
    incident: Callable[[Scene], None]
    pauses: bool = False
    resumes: bool = False

    def __str__(self) -> str:
        return f"{self.fault.__name__}-{self.program}-{self.step.name}-{self.incident.__name__}"

    def row(self, kind: str) -> Row:
        mid_step = self.incident is starts_next_call
        return Row(self.program, self.step, self.incident, kind, mid_step=mid_step)


SUB_AGENTS = Step("a", "steps", beside="b")
CASES = [
    # Agents have a grace period.
    Case(Outage, "team", SUB_AGENTS, keeps_running),
    Case(Outage, "team", SUB_AGENTS, starts_next_call, pauses=True),
    Case(Outage, "team", SUB_AGENTS, fails_once),
    Case(Outage, "team", Step("write"), ends),
    # Other work has none, but its result is recorded late.
    Case(Outage, "tool", Step("search"), ends),
    Case(Outage, "steps", Step("plan"), ends, resumes=True),
    Case(Outage, "once_tool", Step("search"), ends, resumes=True),
    Case(Outage, "step_tool", Step("search"), ends, resumes=True),
    Case(Outage, "durable", Step("plan"), ends, resumes=True),
    # A grace period would hide a lost lease. The first has a job, a `once` call and a hold, and the second three jobs.
    Case(SlowFailover, "steps", Step("draft"), keeps_running),
    Case(SlowFailover, "gather", Step("b", "steps", beside="c"), keeps_running),
]


def start(scene: Scene, cluster: FaultyCluster) -> None:
    space = cluster.space(scene.folder.name)
    client = runstate.Runstate(api_key=space.key, space_id=space.id, endpoints=cluster.endpoints, run="service")
    scene.connect(Space(cluster.nodes[0].url, space.key, space.id), scene.enter_context(client))
    scene.start(url=cluster.endpoints)


def lease_seconds_left(scene: Scene) -> list[float]:
    ends = [job["leaseExpiresAt"] for job in scene.api("GET", "/tasks")["tasks"] if job.get("leaseExpiresAt")]
    return [(datetime.fromisoformat(end) - datetime.now(UTC)).total_seconds() for end in ends]


def repeats(names: list[str]) -> dict[str, int]:
    return {name: count - 1 for name, count in Counter(names).items() if count > 1}


def check_nothing_ran_twice(scene: Scene, case: Case) -> None:
    is_asked_again = case.incident in (starts_next_call, fails_once)
    calls = [call.step for call in scene.provider.calls]
    assert repeats(calls) == ({case.step.name: 1} if is_asked_again else {})
    steps = [step for _, step, _ in scene.effects()]
    assert repeats(steps) == ({case.step.name: 1} if case.incident is fails_once else {})


def check_attempts(scene: Scene, case: Case) -> None:
    """Only the struck job may need a second attempt, and no other attempt is interrupted."""
    struck = scene.provider.held[case.step.name].attempt
    starts = [attempt for attempt, event, _ in scene.journal() if event == "started"]
    retries = {attempt for attempt in starts if not attempt.endswith(" 1")}
    assert retries == ({struck.removesuffix("1") + "2"} if case.resumes or case.incident is fails_once else set())
    if not case.resumes:
        assert [attempt.split()[1] for attempt in repeats(starts)] == (["requests"] if case.pauses else [])


def finish(scene: Scene, case: Case) -> None:
    def is_settled() -> bool:
        return not any(Decimal(key["reserved"]) for key in scene.rs.budgets.keys("per-customer"))

    with scene:
        try:
            seconds_left = lease_seconds_left(scene)
            scene.provider.release()
            assert scene.outcome("acme") == scene.expected_result("acme")
            scene.wait(lambda: not scene.running(), "all handlers to exit")
            check_nothing_ran_twice(scene, case)
            check_attempts(scene, case)
            if case.fault is SlowFailover:
                assert min(seconds_left) > DEFAULT_LEASE_SECONDS, "a lease was not stretched"
            scene.wait(is_settled, "the settlements")
            if case.step.name == "search":
                assert charges(scene) == {}
            else:
                check_charges(scene, ["acme"])
        except Exception as error:
            error.add_note("\n".join([*map(" | ".join, scene.journal()), *map(str, scene.provider.calls)]))
            raise


@pytest.fixture(scope="module")
def outcomes(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[tuple[Case, str], Future[None]]]:
    """Take all selected rows through their faults, and return their futures. With xdist, use `--dist loadfile`."""
    parameters = [item.callspec.params for item in request.session.items if item.module is request.module]
    selected = [(each["case"], each["kind"]) for each in parameters]
    with ExitStack() as stack:
        workers = stack.enter_context(worker_starters({kind for _, kind in selected}, tmp_path_factory.mktemp("node")))
        background = stack.enter_context(BackgroundLoop())
        logger = logging.getLogger("runstate")
        stack.callback(logger.setLevel, logger.level)
        logger.setLevel(logging.ERROR)  # pytest would mix the warnings of all rows
        clusters = {}
        for fault in {case.fault for case, _ in selected}:
            clusters[fault] = stack.enter_context(fault(tmp_path_factory.mktemp("cluster"), background))
            clusters[fault].start()
        scenes = {}
        for case, kind in selected:
            if kind in workers:
                options = {"pause_after": None} if case.program == "team" and not case.pauses else {}
                options |= {"durable": True} if case.program == "durable" else {}
                scene = Scene(case.row(kind), tmp_path_factory.mktemp("row"), workers[kind], **options)
                scenes[case, kind] = stack.enter_context(scene)
        pool = stack.enter_context(ThreadPoolExecutor(CONCURRENT_ROWS))
        for started in [pool.submit(start, scene, clusters[case.fault]) for (case, _), scene in scenes.items()]:
            started.result()
        for cluster in clusters.values():
            cluster.fail()
        for scene in scenes.values():
            scene.row.incident(scene)
        time.sleep(FAULT_SECONDS)
        for cluster in clusters.values():
            cluster.heal()
        yield {(case, kind): pool.submit(finish, scene, case) for (case, kind), scene in scenes.items()}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("case", CASES, ids=str)
def test_request_repeats_no_work_after_a_fault_of_its_cluster(
    case: Case, kind: str, outcomes: dict[tuple[Case, str], Future[None]]
) -> None:
    if (case, kind) not in outcomes:
        pytest.skip(f"the TypeScript SDK is not tested: {node_sdk.node_problem()}")
    outcomes[case, kind].result()
