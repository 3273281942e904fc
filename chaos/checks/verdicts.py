"""Run the checks of a chaos run, and return a verdict for each invariant.

The checks use three sources:

- Worker histories: what SDK users observed. Each workload has its own checker.
- Request records: raw HTTP requests from the load generators, each with the log index of its response.
- The committed log: a replay must reproduce every recorded write response exactly once.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from chaos.checks import backups, coverage, final_state, generations, request_history, task_history
from chaos.checks.linearizability import claims_are_linearizable, once_keys_are_linearizable
from chaos.checks.queue_counts import QueueCountChecker
from chaos.harness.cluster import Cluster, Space
from chaos.harness.committed_log import Replay, committed_log
from chaos.harness.load.record import Request
from chaos.workloads import node_worker
from chaos.workloads.evidence import Evidence
from chaos.workloads.registry import COVERAGE, INVARIANTS, check_expected_errors, check_liveness

MAX_VIOLATIONS = 20  # reported for one invariant
MAX_VIOLATION_CHARACTERS = 2_000
# Error codes that the disk-space faults cause.
TOLERATED = ("RESOURCE_EXHAUSTED",)


@dataclass(frozen=True)
class Verdict:
    """The result of checking one invariant. `violations` is empty if the check passed."""

    invariant: str
    violations: Sequence[str]

    @property
    def passed(self) -> bool:
        return not self.violations


def run_check(invariant: str, check: Callable[[], Iterable[str] | None]) -> Verdict:
    """Run a check that returns violations or raises AssertionError. Any other exception also fails the check."""
    found: list[str] = []
    try:
        found.extend(check() or ())
    except AssertionError as error:
        found.append(str(error) or repr(error))
    except Exception as error:  # a broken cluster can cause any exception
        found.append(f"failed to run the check: {error!r}")
    more = [f"… and {len(found) - MAX_VIOLATIONS} more"] if len(found) > MAX_VIOLATIONS else []
    return Verdict(invariant, [one[:MAX_VIOLATION_CHARACTERS] for one in found[:MAX_VIOLATIONS]] + more)


def check_workers(evidence: Evidence) -> Iterator[Verdict]:
    """Check the worker histories."""
    for table in (INVARIANTS, COVERAGE):
        for invariant, check in table.values():
            yield run_check(invariant, partial(check, evidence))
    for invariant, check in generations.INVARIANTS.items():
        yield run_check(invariant, partial(check, evidence))
    if evidence.with_node:
        yield run_check("Node and Python workers run each other's jobs", lambda: node_worker.check(evidence))
    yield run_check("clients receive only errors that the faults explain", lambda: check_expected_errors(evidence))
    yield run_check("every workload makes progress after the last fault", lambda: check_liveness(evidence))


def check_requests(requests: list[Request]) -> Iterator[Verdict]:
    """Check the load generators' request records."""
    yield run_check(
        "HTTP: every response is expected", lambda: request_history.check_expected_responses(requests, TOLERATED)
    )
    yield run_check("HTTP: a claim has one owner at a time", lambda: request_history.check_claim_owners(requests))
    yield run_check("HTTP: claim operations are linearizable", lambda: claims_are_linearizable(requests))
    yield run_check("HTTP: reads reflect earlier writes", lambda: request_history.check_read_your_writes(requests))
    yield run_check(
        "HTTP: a once key has one executor and result", lambda: request_history.check_once_results(requests)
    )
    yield run_check("HTTP: once operations are linearizable", lambda: once_keys_are_linearizable(requests))
    yield run_check("HTTP: a task has one holder at a time", lambda: task_history.check_task_results(requests))
    yield run_check("HTTP: log order matches real time", lambda: request_history.check_log_order(requests))


def check_nodes(
    cluster: Cluster, space: Space, scope_id: str, requests: list[Request], *, workers_space: str, with_node: bool
) -> Iterator[Verdict]:
    """Check the requests against the live nodes, then stop the nodes and check their log.

    `space` and `scope_id` are the space and run that the load generators used. `workers_space` is the ID of the
    space of the SDK workers.
    """
    yield run_check(
        "a retry on any node returns the original response",
        lambda: final_state.check_retries(cluster, space, requests),
    )
    yield run_check("stale tokens are rejected", lambda: final_state.check_stale_tokens(cluster, space, requests))
    yield run_check(
        "every acknowledged run exists exactly once",
        lambda: final_state.check_runs_exist_once(cluster, space, scope_id, requests),
    )
    yield run_check("all nodes have the same state", lambda: _check_digests(cluster))
    pages = ((node.id, node.text("/metrics")) for node in cluster.nodes)
    yield run_check("every node keeps finished records in segments", lambda: coverage.check_segments(pages))
    yield run_check("nodes shut down cleanly on SIGTERM", cluster.stop)
    replays: list[Replay] = []
    recount = QueueCountChecker()
    yield run_check(
        "all nodes have the same log", lambda: replays.append(Replay(committed_log(cluster), recount.check))
    )
    for replay in replays:
        yield run_check("a log replay reproduces every write response", partial(replay.check_responses, requests))
        yield run_check("no request is applied twice", partial(_check_no_duplicates, replay, requests))
        yield run_check("no rejected request is applied later", partial(replay.check_rejections, requests))
        yield run_check("each message is counted in exactly one state", lambda: recount.violations)
        of_workers = [one for one in replay.operations.values() if one.space == workers_space]
        yield run_check(
            "each SDK uses bulk and merged requests", partial(coverage.check_sdk_paths, of_workers, with_node=with_node)
        )
        yield run_check(
            "HTTP: the load uses bulk requests and known results", partial(coverage.check_http_paths, replay, requests)
        )
    yield run_check("each backup equals the state at one log index", lambda: backups.check_contents(cluster, requests))
    yield run_check("the last backup restores to a working cluster", lambda: backups.check_restore(cluster))


def _check_digests(cluster: Cluster) -> Iterator[str]:
    digests = cluster.digests()
    if len(set(digests.values())) > 1:
        yield f"the nodes' digests differ at the same log index: {digests}"


def _check_no_duplicates(replay: Replay, requests: list[Request]) -> None:
    # Check only the load generators' keys: the SDK may leave a wait queue and rejoin it with the same key.
    theirs = {one.key for one in requests}
    replay.keys = Counter({key: count for key, count in replay.keys.items() if key in theirs})
    replay.check_no_duplicates(requests)
