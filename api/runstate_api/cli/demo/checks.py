"""The evidence that the demo collects, and the checks that evaluate it. This module does no I/O."""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal

from runstate_api.cli.demo.records import CallFinished, CallStarted, Grant, Record
from runstate_api.cli.demo.workload import CALLS_PER_WINDOW, RESERVE_USD, WINDOW_SECONDS

# The cluster's clock counts whole milliseconds and may run 0.1% fast, so a window can be 2 ms shorter on our clock.
_SHORTEST_WINDOW_SECONDS = WINDOW_SECONDS * 0.998


@dataclass(frozen=True)
class Result:
    """A `task.succeeded` event in the cluster's log, with the result that the cluster stores for that job."""

    job: int
    answer: object


@dataclass(frozen=True)
class Failover:
    """seconds: from the SIGKILL of the old leader to the next acknowledged write."""

    old_leader: str
    new_leader: str
    seconds: float


@dataclass(frozen=True)
class Evidence:
    """What the demo observed. `records` comes from the workers; results, redeliveries and amounts from the cluster."""

    jobs: Sequence[int]
    results: Sequence[Result]
    redeliveries: int
    records: Sequence[Record]
    spent_usd: Decimal
    reserved_usd: Decimal
    failover: Failover | None


@dataclass(frozen=True)
class Check:
    """One check and what it measured, as lines of text."""

    name: str
    passed: bool
    lines: Sequence[str]


def run_checks(evidence: Evidence) -> list[Check]:
    return [check(evidence) for check in (check_results, check_resumption, check_rate, check_spending, check_failover)]


def check_results(evidence: Evidence) -> Check:
    """Each job has exactly one result, and a worker really produced that result for that job."""
    counts = Counter(result.job for result in evidence.results)
    produced = [(call.job, call.answer) for call in evidence.records if isinstance(call, CallFinished)]
    problems = {
        "no result": [job for job in evidence.jobs if not counts[job]],
        "more than one result": [job for job, count in counts.items() if count > 1],
        "a result that no worker recorded": [
            result.job for result in evidence.results if (result.job, result.answer) not in produced
        ],
    }
    lines = [
        f"{_count(len(evidence.results), 'result')} for {_count(len(evidence.jobs), 'job')}; "
        f"{_count(evidence.redeliveries, 'attempt')} redelivered",
        *(f"jobs with {problem}: {_abbreviate(jobs)}" for problem, jobs in problems.items() if jobs),
    ]
    return Check("One result per job", not any(problems.values()), lines)


def check_resumption(evidence: Evidence) -> Check:
    """Another worker continued the killed worker's job at its open call, and started no earlier call again."""
    name = "No finished call repeated"
    calls = [record for record in evidence.records if isinstance(record, CallStarted)]
    killed = next((call for call in calls if call.stuck), None)
    if killed is None:
        return Check(name, False, ["not measured: the jobs stalled before a worker was killed"])
    others = [call for call in calls if call.job == killed.job and call is not killed]
    earlier = [call.call for call in others if call.call < killed.call]
    resumed = [call.worker for call in others if call.call == killed.call]
    lines = [
        f"{killed.worker} was killed in call {killed.call} of job {killed.job}; "
        + (f"{resumed[0]} resumed at that call" if resumed else "no worker resumed it"),
        *(f"call {call} ran {_count(earlier.count(call), 'time')}" for call in range(1, killed.call)),
    ]
    return Check(name, bool(resumed) and sorted(earlier) == list(range(1, killed.call)), lines)


def check_rate(evidence: Evidence) -> Check:
    """No interval of one window contains more grants than the limit, which is what a SLIDING quota guarantees.

    A worker knows only that its grant fell between its request and the response, and a failover can delay a response.
    So an interval counts the calls that were both requested and granted within it. Calls that wait for longer than a
    window would escape that count, so longer intervals are checked too: n windows may hold n times the limit.
    """
    grants = [record for record in evidence.records if isinstance(record, Grant)]
    intervals = list(_intervals(grants))
    peak = max((calls for calls, seconds in intervals if seconds < _SHORTEST_WINDOW_SECONDS), default=0)
    lines = [
        f"at most {peak} of {_count(len(grants), 'call')} in any {WINDOW_SECONDS} s window (limit {CALLS_PER_WINDOW})",
        "a window counts the calls requested and granted within it",
    ]
    excesses = [(seconds, calls) for calls, seconds in intervals if calls > _allowed_calls(seconds)]
    if excesses:
        seconds, calls = min(excesses)
        lines.append(f"{calls} calls were granted within {seconds:.3f} s; the limit allows {_allowed_calls(seconds)}")
    unlimited = sum(isinstance(record, CallStarted) for record in evidence.records) - len(grants)
    if unlimited > 0:
        lines.append(f"{_count(unlimited, 'call')} started without a grant")
    return Check("Rate limit respected", bool(grants) and not excesses and unlimited <= 0, lines)


def check_spending(evidence: Evidence) -> Check:
    """The cluster charged exactly what the finished calls cost and the killed ones reserved, and holds nothing."""
    costs = [record.usd for record in evidence.records if isinstance(record, CallFinished)]
    recorded = sum(costs, Decimal(0))
    unfinished = sum(isinstance(record, CallStarted) for record in evidence.records) - len(costs)
    of_killed = unfinished * RESERVE_USD
    lines = [f"the cluster charged {_usd(evidence.spent_usd)}; the workers recorded {_usd(recorded)}"]
    if evidence.reserved_usd:
        lines.append(f"{_usd(evidence.reserved_usd)} is still reserved, although every job has ended")
    elif unfinished:
        lines += [
            f"plus the {_usd(of_killed)} reservation of {_count(unfinished, 'killed call')},",
            "which a real provider might bill",
        ]
    exact = evidence.spent_usd == recorded + of_killed and not evidence.reserved_usd
    return Check("Exact spending", bool(costs) and exact, lines)


def check_failover(evidence: Evidence) -> Check:
    """Another node took over from the killed leader. The time is reported, but has no threshold."""
    failover = evidence.failover
    if failover is None:
        return Check("Leader failover", False, ["not measured: the jobs stalled before the leader was killed"])
    lines = [
        f"{failover.seconds:.2f} s from SIGKILL to the next acknowledged write "
        f"({failover.old_leader} -> {failover.new_leader})"
    ]
    return Check("Leader failover", failover.new_leader != failover.old_leader, lines)


def _intervals(grants: Sequence[Grant]) -> Iterator[tuple[int, float]]:
    """For each interval from a request to a response, yield the number of grants wholly inside it, and its length."""
    for start in {grant.requested_at for grant in grants}:
        ends = sorted(grant.received_at for grant in grants if grant.requested_at >= start)
        for calls, end in enumerate(ends, 1):
            yield calls, end - start


def _allowed_calls(seconds: float) -> int:
    return CALLS_PER_WINDOW * (math.floor(seconds / _SHORTEST_WINDOW_SECONDS) + 1)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


def _abbreviate(jobs: Sequence[int], most: int = 8) -> str:
    listed = ", ".join(str(job) for job in sorted(jobs)[:most])
    return listed if len(jobs) <= most else f"{listed} and {len(jobs) - most} more"


def _usd(amount: Decimal) -> str:
    return f"${amount.normalize():f}"
