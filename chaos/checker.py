"""The judgement over a run, promise by promise.

Three witnesses are heard. The workers: what users of the client saw, judged by the checker of each workload. A second
load without any client of ours, which records requests with the log index that decided each. And the committed log,
which is replayed through the machine and must hold every one of those answers, once.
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

SHOWN = 20  # violations of one promise
SHOWN_CHARACTERS = 2_000
# What full disks and their bounds bring about.
TOLERATED = ("RESOURCE_EXHAUSTED",)


@dataclass(frozen=True)
class Verdict:
    """violations: none if the promise was kept."""

    promise: str
    violations: Sequence[str]

    @property
    def kept(self) -> bool:
        return not self.violations


def verdict(promise: str, look: Callable[[], Iterable[str] | None]) -> Verdict:
    """look: gives a line a violation, or fails. A promise at which nobody could look is not kept."""
    found: list[str] = []
    try:
        found.extend(look() or ())
    except AssertionError as error:
        found.append(str(error) or repr(error))
    except Exception as error:  # of a cluster that is in ruins anything may come
        found.append(f"this could not be judged: {error!r}")
    more = [f"… and {len(found) - SHOWN} more"] if len(found) > SHOWN else []
    return Verdict(promise, [one[:SHOWN_CHARACTERS] for one in found[:SHOWN]] + more)


def users_verdicts(evidence: Evidence) -> Iterator[Verdict]:
    """By what the workers saw."""
    for promise, check in PROMISES.values():
        yield verdict(promise, partial(check, evidence))
    yield verdict("clients are told nothing but what the faults explain", lambda: only_explained_errors(evidence))
    yield verdict("work goes on once everything is whole again", lambda: work_goes_on(evidence))


def requests_verdicts(requests: list[Request]) -> Iterator[Verdict]:
    """By what single requests were answered."""
    yield verdict(
        "every request has an answer that may be", lambda: history_checks.no_unexpected_answers(requests, TOLERATED)
    )
    yield verdict("a claim has one owner, request by request", lambda: history_checks.claims_have_one_owner(requests))
    yield verdict("some order explains all answers about a key", lambda: claims_are_linearizable(requests))
    yield verdict("a read shows what was written before", lambda: history_checks.reads_see_what_was_written(requests))
    yield verdict("a key is run by one, request by request", lambda: history_checks.once_has_one_result(requests))
    yield verdict("a task is in one hand at a time", lambda: task_checks.tasks_have_one_result(requests))
    yield verdict("the log's order is that of real time", lambda: history_checks.log_order_respects_real_time(requests))


def nodes_verdicts(cluster: Cluster, space: Space, scope_id: str, requests: list[Request]) -> Iterator[Verdict]:
    """By what the nodes say of the requests, and at last by their log. Stops them. space: of the requests."""
    yield verdict(
        "a repeat gets the first answer, through every node",
        lambda: final_checks.repeats_get_the_first_answer(cluster, space, requests),
    )
    yield verdict(
        "a spent token opens nothing", lambda: final_checks.spent_tokens_open_nothing(cluster, space, requests)
    )
    yield verdict(
        "what was acknowledged is there, once",
        lambda: final_checks.scopes_are_there_once(cluster, space, scope_id, requests),
    )
    yield verdict("all nodes have one state", lambda: _one_state(cluster))
    yield verdict("nodes end when they are asked to", cluster.stop)
    replays: list[Replay] = []
    recount = Recount()
    yield verdict("all nodes have one log", lambda: replays.append(Replay(committed_log(cluster), recount.look)))
    for replay in replays:
        yield verdict("the log holds every answer", partial(replay.holds_every_reply, requests))
        yield verdict("the log holds nothing twice", partial(_nothing_twice, replay, requests))
        yield verdict("a message is counted in one state, at every second", lambda: recount.wrong)
    yield verdict("a backup is the state behind one entry of the log", lambda: backups.are_true(cluster, requests))
    yield verdict("a backup becomes a cluster that serves", lambda: backups.last_one_serves(cluster))


def _one_state(cluster: Cluster) -> Iterator[str]:
    digests = cluster.digests()
    if len(set(digests.values())) > 1:
        yield f"at one index their digests are {digests}"


def _nothing_twice(replay: Replay, requests: list[Request]) -> None:
    # Our client gives up its place in a line and takes another one under the same key.
    theirs = {one.key for one in requests}
    replay.keys = Counter({key: count for key, count in replay.keys.items() if key in theirs})
    replay.holds_nothing_twice(requests)
