"""The faults of the SDKs that the generator finds, and that are not yet fixed.

A failed run counts as an expected failure if it has the symptom of one of these, and its program has that fault's
shape. Trials on real processes skip programs with such a shape. Each fault has the smallest scenario that is known to
show it, which tests/simulator/test_known_faults.py runs. When you fix a fault, delete it here.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass

from tests.generator.language.programs import walk
from tests.generator.language.rules import ERRORS, JOB_WAITS, MESSAGE_WAITS, WAITS, is_step, kinds_in

MODELS = {"model", "stream", "checked-stream", "closed-stream", "cut-stream", "flaky-model", "down-model"}
GATHERS = {"sub-agents", "consultation"}
FAILING = ERRORS | JOB_WAITS
CHANGED_CHOICE = r"changed its choice|the result is"


@dataclass(frozen=True)
class KnownFault:
    """One fault.

    Attributes:
        symptom: A pattern that one of the run's problems matches.
        has_shape: Returns whether a program can meet it.
        example: The arguments of `python -m tests.simulator run` that show it.
        incidents: The kinds of incident of which it needs one, if any.
    """

    name: str
    symptom: str
    has_shape: Callable[[dict], bool]
    example: str = ""
    incidents: frozenset[str] = frozenset()


def nodes(program, *kinds):
    return [node for node in walk(program) if node["kind"] in kinds]


def is_beside(root, some, others):
    """Return whether a node of some kinds can run in parallel with one of the others."""
    return any(
        kinds_in(one) & some and kinds_in(other) & others
        for parallel in nodes(root, "parallel")
        for one in parallel["children"]
        for other in parallel["children"]
        if one is not other
    )


def has_failing_branch(root, others=None):
    """Return whether a branch can fail while another runs, which has a node of these kinds if they are given."""
    return is_beside(root, FAILING, others or {node["kind"] for node in walk(root)})


def steps(program):
    return [node for node in walk(program) if is_step(node)]


def outages_of(program):
    return {node["outage"] for node in nodes(program, "raise")}


def has_choice_of_jobs(program):
    return bool(nodes(program, "race", "timeout", "result"))


def waits_in_keyless_run(program, kinds):
    return any(node["is_keyless"] and kinds_in(node) & kinds for node in nodes(program, "run") if "is_keyless" in node)


KNOWN_FAULTS = [
    KnownFault(
        "error_beside_new_question_diverges",
        r"DivergedError: the handler did not repeat a question",
        lambda program: has_failing_branch(program, {"ask"}) and bool(nodes(program, *MODELS)),
    ),
    KnownFault(
        "wait_starts_after_sibling_failed",
        r"DivergedError: the handler did not repeat the wait",
        lambda program: has_failing_branch(program, MESSAGE_WAITS) and bool(nodes(program, *MODELS)),
    ),
    KnownFault(
        "cut_off_worker_keeps_retrying_a_step",
        r"after it had lost the job",
        lambda program: any(node.get("attempts", 1) > 1 for node in steps(program)),
        incidents=frozenset({"partition"}),
    ),
    KnownFault(
        "retried_step_runs_a_branch_twice",
        r"is not a step or wait in progress|ran again|DivergedError",
        lambda program: any(node.get("attempts", 1) > 1 and has_failing_branch(node) for node in steps(program)),
    ),
    KnownFault(
        "failed_tool_leaves_its_question",
        r"nobody can supply|although the code around that wait has returned",
        lambda program: any(has_failing_branch(node, WAITS) for node in steps(program)),
    ),
    KnownFault(
        "failed_tool_takes_an_answer",
        r"an answer that nothing has read|restarts once, because its replay failed before",
        lambda program: has_failing_branch(program, MESSAGE_WAITS),
    ),
    KnownFault(
        "race_replay_ends_in_one_turn",
        CHANGED_CHOICE,
        lambda program: any(agent.get("turns") for agent in nodes(program, "agent")),
    ),
    KnownFault(
        "timeout_during_write_is_forgotten",
        r"changed its choice from 'late' to 'in-time'",
        lambda program: any(not node["in_step"] for node in nodes(program, "own-timeout")),
    ),
    KnownFault(
        "timeout_fires_only_in_replay",
        r"changed its choice from 'in-time' to 'late'",
        lambda program: is_beside(program, {"own-timeout"}, {node["kind"] for node in walk(program)}),
    ),
    KnownFault(
        "retry_stalls_behind_clean_up",
        r"has not repeated its waits",
        lambda program: any(has_failing_branch(node, {"call"}) for node in nodes(program, "clean-up")),
    ),
    KnownFault(
        "child_run_repeats_sub_agents",
        rf"has started \d+ times|is listed, although|do not pair up|ran again|but its accepted answer|{CHANGED_CHOICE}",
        lambda program: waits_in_keyless_run(program, GATHERS),
    ),
    KnownFault(
        "raised_failure_stays_after_import",
        r"retries of \w+ have not helped",
        lambda program: any(kinds_in(node) & JOB_WAITS for node in nodes(program, "clean-up")),
        incidents=frozenset({"move"}),
    ),
    KnownFault(
        "outage_makes_replay_diverge",
        r"DivergedError: the handler did not repeat .* within 30 s",
        lambda program: bool(nodes(program, "parallel", "consultation")),
        incidents=frozenset({"outage"}),
    ),
    KnownFault(
        "discarded_sub_agent_asks_again",
        r"although the retry from a step had discarded it",
        lambda program: bool(nodes(program, "draft") and nodes(program, *GATHERS)),
        incidents=frozenset({"repair"}),
    ),
    KnownFault(
        "passing_error_becomes_permanent",
        r"retries of \w+ have not helped",
        has_failing_branch,
    ),
    KnownFault(
        "child_run_sends_a_job_twice",
        r"ran again",
        lambda program: waits_in_keyless_run(program, JOB_WAITS),
    ),
    KnownFault(
        "child_run_loses_its_job_at_an_import",
        r"tsk_not_imported",
        lambda program: waits_in_keyless_run(program, JOB_WAITS),
        incidents=frozenset({"move"}),
    ),
    KnownFault(
        "import_changes_a_choice",
        rf"{CHANGED_CHOICE}|has not repeated its waits",
        has_choice_of_jobs,
        incidents=frozenset({"move"}),
    ),
    KnownFault(
        "first_model_call_ignores_outage_grace",
        r"has failed: .*no node served the request",
        lambda program: bool(nodes(program, *MODELS)),
        incidents=frozenset({"outage"}),
    ),
    KnownFault(
        "outage_makes_a_branch_look_stuck",
        r"has waited 30 s for its running steps|pauses for a message before once",
        lambda program: bool(nodes(program, "parallel", "consultation")),
        incidents=frozenset({"outage", "partition"}),
    ),
    KnownFault(
        "retry_later_blames_a_shared_task",
        r"a model call was refused, because its task belongs to job",
        lambda program: is_beside(program, {"raise"}, MODELS) and "later" in outages_of(program),
    ),
    KnownFault(
        "slots_around_steps_stall_a_replay",
        r"DivergedError: the handler did not repeat|timed out",
        lambda program: is_beside(program, {"limited"}, {"limited"}),
    ),
]


def find_known_fault(program, problems, incidents):
    """Return the first known fault that can explain a run's problems, or None. `incidents` are those of the run."""
    for fault in KNOWN_FAULTS:
        has_incident = not fault.incidents or not fault.incidents.isdisjoint(incidents)
        if has_incident and any(re.search(fault.symptom, each) for each in problems) and fault.has_shape(program):
            return fault
    return None
