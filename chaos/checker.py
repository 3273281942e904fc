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

from chaos import backups
from chaos.evidence import Evidence
from chaos.harness import final_checks, history_checks, task_checks
from chaos.harness.cluster import Cluster, Space
from chaos.harness.committed_log import Replay, committed_log
from chaos.harness.load.record import Request
from chaos.linearizability import claims_are_linearizable
from chaos.recount import Recount
from chaos.workloads.table import PROMISES, only_explained_errors, work_goes_on

SHOWN = 20  # reported for one invariant
SHOWN_CHARACTERS = 2_000
# Error codes that the disk-space faults cause.
TOLERATED = ("RESOURCE_EXHAUSTED",)


@dataclass(frozen=True)
class Verdict:
    """The result of checking one invariant. `violations` is empty if the check passed."""

    promise: str
    violations: Sequence[str]

    @property
    def kept(self) -> bool:
        return not self.violations


def verdict(invariant: str, check: Callable[[], Iterable[str] | None]) -> Verdict:
    """Run a check that returns violations or raises AssertionError. Any other exception also fails the check."""
    found: list[str] = []
    try:
        found.extend(check() or ())
    except AssertionError as error:
        found.append(str(error) or repr(error))
    except Exception as error:  # a broken cluster can cause any exception
        found.append(f"failed to run the check: {error!r}")
    more = [f"… and {len(found) - SHOWN} more"] if len(found) > SHOWN else []
    return Verdict(invariant, [one[:SHOWN_CHARACTERS] for one in found[:SHOWN]] + more)


def users_verdicts(evidence: Evidence) -> Iterator[Verdict]:
    """Check the worker histories."""
    for invariant, check in PROMISES.values():
        yield verdict(invariant, partial(check, evidence))
    yield verdict("clients receive only errors that the faults explain", lambda: only_explained_errors(evidence))
    yield verdict("every workload makes progress after the last fault", lambda: work_goes_on(evidence))


def requests_verdicts(requests: list[Request]) -> Iterator[Verdict]:
    """Check the load generators' request records."""
    yield verdict("HTTP: every response is expected", lambda: history_checks.no_unexpected_answers(requests, TOLERATED))
    yield verdict("HTTP: a claim has one owner at a time", lambda: history_checks.claims_have_one_owner(requests))
    yield verdict("HTTP: claim operations are linearizable", lambda: claims_are_linearizable(requests))
    yield verdict("HTTP: reads reflect earlier writes", lambda: history_checks.reads_see_what_was_written(requests))
    yield verdict("HTTP: a once key has one executor and result", lambda: history_checks.once_has_one_result(requests))
    yield verdict("HTTP: a task has one holder at a time", lambda: task_checks.tasks_have_one_result(requests))
    yield verdict("HTTP: log order matches real time", lambda: history_checks.log_order_respects_real_time(requests))


def nodes_verdicts(cluster: Cluster, space: Space, scope_id: str, requests: list[Request]) -> Iterator[Verdict]:
    """Check the requests against the live nodes, then stop the nodes and check their log.

    `space` and `scope_id` are the space and run that the load generators used.
    """
    yield verdict(
        "a retry on any node returns the original response",
        lambda: final_checks.repeats_get_the_first_answer(cluster, space, requests),
    )
    yield verdict("stale tokens are rejected", lambda: final_checks.spent_tokens_open_nothing(cluster, space, requests))
    yield verdict(
        "every acknowledged run exists exactly once",
        lambda: final_checks.scopes_are_there_once(cluster, space, scope_id, requests),
    )
    yield verdict("all nodes have the same state", lambda: _one_state(cluster))
    yield verdict("nodes shut down cleanly on SIGTERM", cluster.stop)
    replays: list[Replay] = []
    recount = Recount()
    yield verdict("all nodes have the same log", lambda: replays.append(Replay(committed_log(cluster), recount.look)))
    for replay in replays:
        yield verdict("a log replay reproduces every write response", partial(replay.holds_every_reply, requests))
        yield verdict("no request is applied twice", partial(_nothing_twice, replay, requests))
        yield verdict("each message is counted in exactly one state", lambda: recount.wrong)
    yield verdict("each backup equals the state at one log index", lambda: backups.are_true(cluster, requests))
    yield verdict("the last backup restores to a working cluster", lambda: backups.last_one_serves(cluster))


def _one_state(cluster: Cluster) -> Iterator[str]:
    digests = cluster.digests()
    if len(set(digests.values())) > 1:
        yield f"the nodes' digests differ at the same log index: {digests}"


def _nothing_twice(replay: Replay, requests: list[Request]) -> None:
    # Check only the load generators' keys: the SDK may leave a wait queue and rejoin it with the same key.
    theirs = {one.key for one in requests}
    replay.keys = Counter({key: count for key, count in replay.keys.items() if key in theirs})
    replay.holds_nothing_twice(requests)
