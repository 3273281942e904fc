"""A short chaos run for each commit. `make chaos` adds the checks of coverage and latency, which need a longer run."""

from chaos.report import write_report
from chaos.run import Plan, run
from chaos.workloads.registry import INVARIANTS

GUARANTEES = [
    *(INVARIANTS[workload][0] for workload in ("claims", "once", "queue", "gather", "durable", "durable-steps")),
    *(INVARIANTS[workload][0] for workload in ("questions", "streams")),
    "all nodes recover from each fault and agree on the members",
    "the final state is readable",
    "HTTP: a claim has one owner at a time",
    "HTTP: a once key has one executor and result",
    "HTTP: a task has one holder at a time",
    "stale tokens are rejected",
    "all nodes have the same log",
    "no request is applied twice",
]


def test_fencing_and_single_results_hold_when_the_leader_is_killed(tmp_path):
    outcome = run(Plan(seed=1, seconds=8, faults=["leader killed"]), tmp_path, print)
    print(f"report: {write_report(outcome, tmp_path)}")

    violations = {verdict.invariant: verdict.violations for verdict in outcome.verdicts}
    assert {name: violations.get(name, "not checked") for name in GUARANTEES} == {name: [] for name in GUARANTEES}
    # Without these observations, the checkers would pass for lack of evidence.
    after_kill = {fact.kind for fact in outcome.history.facts if fact.at_ns > outcome.faults[0].ended_ns}
    assert {"guard.write", "once.result", "queue.result"} <= after_kill
