"""The faults of the SDKs that the generator finds, and that are not yet fixed.

A failed run counts as an expected failure if it has the symptom of one of these, and its program has that fault's
shape. Trials on real processes skip programs with such a shape. Each fault has the smallest scenario that is known to
show it, which tests/simulator/test_known_faults.py runs. When you fix a fault, delete it here.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from itertools import permutations

from tests.generator.language.programs import may_time_out, walk
from tests.generator.language.rules import ERRORS, JOB_WAITS, MESSAGE_WAITS, WAITS, is_step, kinds_in

MODELS = {"model", "stream", "checked-stream", "closed-stream", "cut-stream", "flaky-model", "down-model"}
GATHERS = {"sub-agents", "consultation"}
BRANCHING = {"parallel", "consultation"}
CHANGED_CHOICE = r"changed its choice|the result is"
NO_NODE = r"has failed: .*no node served the request"


@dataclass(frozen=True)
class KnownFault:
    """One fault.

    Attributes:
        symptom: A pattern that one of the run's problems matches.
        has_shape: Returns whether a program can meet it.
        program: The smallest that is known to show it.
        options: Those of `python -m tests.simulator run` with which it does.
        incidents: The kinds of incident of which it needs one, if any.
    """

    name: str
    symptom: str
    has_shape: Callable[[dict], bool]
    program: str
    options: str = ""
    incidents: tuple[str, ...] = ()


def nodes(program, *kinds):
    return [node for node in walk(program) if node["kind"] in kinds]


def has(program, *kinds):
    return bool(nodes(program, *kinds))


def is_beside(root, some, others=None):
    """Return whether a node of some kinds can run in parallel with one of the others, or by default with any."""
    pairs = (pair for parallel in nodes(root, "parallel") for pair in permutations(parallel["children"], 2))
    return any(kinds_in(one) & some and (others is None or kinds_in(other) & others) for one, other in pairs)


def has_failing_branch(root, others=None):
    return is_beside(root, ERRORS | JOB_WAITS, others)


def retried_steps(program):
    return [node for node in nodes(program, "step") if node.get("attempts", 1) > 1]


def outages_of(program):
    return {node["outage"] for node in nodes(program, "raise")}


def is_in_keyless_run(program, kinds):
    return any(node.get("is_keyless") and kinds_in(node) & kinds for node in nodes(program, "run"))


KNOWN_FAULTS = [
    # A failure discards a model's reply, and the question that has followed the reply is recorded afterwards.
    KnownFault(
        "error_beside_new_question_diverges",
        r"DivergedError: the handler did not repeat a question",
        lambda program: has_failing_branch(program, {"ask"}) and has(program, *MODELS),
        "agent(model(), parallel(ask(), raise_()))",
    ),
    # The same happens with `receive`.
    KnownFault(
        "wait_starts_after_sibling_failed",
        r"DivergedError: the handler did not repeat the wait .* It came to the call of model",
        lambda program: has_failing_branch(program, MESSAGE_WAITS) and has(program, *MODELS),
        "agent(model(), parallel(timer(), raise_()))",
        "--seed 1",
    ),
    # The further tries of a step need no write, so nothing tells them that the lease has expired.
    KnownFault(
        "cut_off_worker_keeps_retrying_a_step",
        r"after it had lost the job",
        lambda program: bool(retried_steps(program)),
        "agent(draft(), step(raise_(outage='listed'), attempts=8))",
        "--mode threads --incident partition@17",
        ("partition",),
    ),
    # A branch of a step's failed try goes on beside the next try.
    KnownFault(
        "retried_step_runs_a_branch_twice",
        r"is not a step or wait in progress|ran again|DivergedError|restarts and pays again",
        lambda program: any(map(has_failing_branch, retried_steps(program))),
        "agent(step(parallel(raise_(), sequence(effect(), delay(), effect(takes=2))), attempts=8))",
    ),
    # A branch of a failed step starts a wait, which the cluster regards as withdrawn. The job pauses for it.
    KnownFault(
        "failed_tool_leaves_its_question",
        r"nobody can supply|although the code around that wait has returned",
        lambda program: any(has_failing_branch(node, WAITS) for node in walk(program) if is_step(node)),
        "agent(catch(step(parallel(raise_(outage='fatal'), ask()))))",
    ),
    # A question outlives the error beside it, and takes an answer that no code can read.
    KnownFault(
        "failed_tool_takes_an_answer",
        r"an answer that nothing has read|restarts once, because its replay failed before|wait has returned",
        lambda program: has_failing_branch(program, MESSAGE_WAITS),
        "agent(catch(step(parallel(ask(), flaky_effect(), is_group=True))))",
    ),
    # A lead has a sub-agent's failure from before an import, and then the result of its retry. A replay stalls on their
    # order, and a race gets another winner.
    KnownFault(
        "import_loses_the_order_of_results",
        r"has not repeated its waits|changed its choice from ('n\d+' to|'failed' to 'in-time')",
        lambda program: has(program, *JOB_WAITS),
        "agent(race(agent(effect()), agent(raise_(outage='listed'))), approval())",
        "--incident move@15",
        ("move",),
    ),
    # A replay returns both results of a race before `asyncio.wait` wakes.
    KnownFault(
        "race_replay_ends_in_one_turn",
        CHANGED_CHOICE,
        lambda program: any(agent.get("turns") for agent in nodes(program, "agent")),
        "agent(race(agent(effect(takes=2), turns=2), agent(effect()), then='collect-first'), approval())",
    ),
    # A handler goes on after a job's failure, and later gets the result of its retry. A replay gets that both times.
    KnownFault(
        "later_result_replaces_a_handled_failure",
        r"changed its choice from 'failed' to 'in-time'",
        lambda program: sum(not node["in_step"] for node in nodes(program, "result")) > 1,
        "agent(send(agent(raise_(outage='fatal')), parallel(flaky_effect(), result()), result()), approval())",
    ),
    # The waits for one job are numbered as they begin, so a replay can give the timeout of one branch to another.
    KnownFault(
        "parallel_waits_for_one_job_swap_a_timeout",
        r"changed its choice from ('late' to|'\S+' to 'late')",
        lambda program: is_beside(program, {"result"}, {"result"}),
        "agent(send(agent(ask()), parallel(result(queued=True, seconds=1), result())))",
        "--seed 647",
    ),
    # The program's timeout fires while an outcome is being written, and does not fire in the replay.
    KnownFault(
        "timeout_during_write_is_forgotten",
        r"changed its choice from 'late' to 'in-time'",
        lambda program: any(not node["in_step"] for node in nodes(program, "own-timeout")),
        "agent(own_timeout(effect()), approval())",
        "--incident delay@1",
    ),
    # In a replay, an outcome waits for its turn while another branch waits out its timeout.
    KnownFault(
        "timeout_fires_only_in_replay",
        r"changed its choice from 'in-time' to 'late'",
        lambda program: is_beside(program, {"own-timeout"}),
        "agent(parallel(sequence(effect(), own_timeout(effect(takes=2))), "
        "sequence(effect(takes=0.7), own_timeout(effect(takes=0.7)))), approval())",
    ),
    # A retry withholds the results of sub-agents until a step that needs them has replayed.
    KnownFault(
        "retry_stalls_behind_clean_up",
        r"has not repeated its waits",
        lambda program: any(has_failing_branch(node, {"call"}) for node in nodes(program, "clean-up")),
        "agent(clean_up(parallel(call(agent(raise_(outage='fatal'))), call(agent(effect(takes=2))))))",
    ),
    # A task group cancels a branch for a sibling's passing error, and the branch's `finally` block calls a step. The
    # next attempt must first finish the work before that block, so it never comes to that step's record.
    KnownFault(
        "cancelled_branch_cleans_up_too_early",
        r"DivergedError: the handler did not repeat step 'clean-up'",
        lambda program: any(node.get("is_group") and has_failing_branch(node, {"clean-up"}) for node in walk(program)),
        "agent(parallel(clean_up(effect()), raise_(), is_group=True))",
    ),
    # Each replay makes a new child run, and sends the gather's jobs again.
    KnownFault(
        "child_run_repeats_sub_agents",
        rf"has started \d+ times|is listed, although|do not pair up|ran again|its accepted answer is|{CHANGED_CHOICE}",
        lambda program: is_in_keyless_run(program, GATHERS),
        "agent(run(sub_agents(agent(effect(takes=2))), is_keyless=True))",
    ),
    # An attempt ends between sending a job and recording that. The next one sends the job again, in a new child run.
    KnownFault(
        "child_run_sends_a_job_twice",
        r"ran again|is listed, although|do not pair up|a second answer",
        lambda program: is_in_keyless_run(program, JOB_WAITS),
        "agent(draft(), run(call(agent(effect())), is_keyless=True))",
        "--incident cancel@3",
    ),
    # A replay looks for an imported job by its key, but in the child run that it has just made.
    KnownFault(
        "child_run_loses_its_job_at_an_import",
        r"tsk_not_imported|retries of \w+ have not helped",
        lambda program: is_in_keyless_run(program, JOB_WAITS),
        "agent(draft(), run(call(agent(effect(takes=2))), is_keyless=True))",
        "--incident move@2",
        ("move",),
    ),
    # After an import, a retry no longer reopens a sub-agent's failure that its lead has raised.
    KnownFault(
        "raised_failure_stays_after_import",
        r"retries of \w+ have not helped",
        lambda program: any(kinds_in(node) & JOB_WAITS for node in nodes(program, "clean-up")),
        "agent(clean_up(call(agent(raise_(outage='fatal')))))",
        "--incident move@1",
        ("move",),
    ),
    # In a replay, the branch that holds a slot waits for the record of the branch that needs the slot.
    KnownFault(
        "slots_around_steps_stall_a_replay",
        r"DivergedError: the handler did not repeat",
        lambda program: is_beside(program, {"limited"}, {"limited"}),
        "agent(parallel(sequence(delay(is_first_only=True), limited(effect())), limited(effect())), approval())",
        "--seed 4",
    ),
    # Time without the cluster counts towards `replay_timeout`.
    KnownFault(
        "outage_makes_replay_diverge",
        r"DivergedError: the handler did not repeat .* within 30 s|has not repeated its waits",
        lambda program: has(program, *BRANCHING),
        "agent(parallel(sequence(once(), effect()), effect(takes=2)), approval())",
        "--incident outage@11",
        ("outage", "partition"),
    ),
    # It also counts for the calls that are running when an attempt ends, so the worker warns of a correct program.
    KnownFault(
        "outage_makes_a_branch_look_stuck",
        r"has waited 30 s for its running steps|pauses for a message before once|was interrupted 30 s ago",
        lambda program: has(program, *BRANCHING, *WAITS, "own-timeout"),
        "agent(effect(), parallel(ask(), sequence(once(), once())))",
        "--incident outage@5",
        ("outage", "partition"),
    ),
    # A retry from a step leaves the members of the gathers that it discards alive, or reopens their questions.
    KnownFault(
        "discarded_sub_agent_asks_again",
        r"although the retry from a step had discarded it",
        lambda program: has(program, *GATHERS),
        "agent(draft(), sub_agents(agent(ask())))",
        "--incident repair@6",
        ("repair",),
    ),
    # A step's error is final once a parallel branch has started a step or a wait, so no retry gets past it. In a
    # step with `attempts`, the tries can use up the simulator's limit on requests first.
    KnownFault(
        "passing_error_becomes_permanent",
        r"retries of \w+ have not helped|the program is busy without end",
        has_failing_branch,
        "agent(parallel(timer(), flaky_effect()))",
        "--seed 2",
    ),
    # An agent joins the first declaration of a meter's quota, which has the timeout of the plain job that began it.
    KnownFault(
        "shared_declaration_ignores_outage_grace",
        NO_NODE,
        lambda program: has(program, *MODELS) and not all(agent["is_agent"] for agent in nodes(program, "agent")),
        "agent(draft(), send(agent(model(), is_agent=False), delay(), model()))",
        "--incident outage@7",
        ("outage",),
    ),
    # A hold that arrives late is renewed before its use, and that request gives up after 30 seconds.
    KnownFault(
        "late_hold_ignores_outage_grace",
        NO_NODE,
        lambda program: has(program, *MODELS),
        "agent(draft(), parallel(model(), model()))",
        "--mode threads --seed 28 --incident delay@6 --incident outage@11",
        ("outage",),
    ),
    # A model call that starts just after a sibling's `RetryLater` gets the warning that is meant for a shared task.
    KnownFault(
        "retry_later_blames_a_shared_task",
        r"a model call was refused, because (its task|it) belongs to job",
        lambda program: is_beside(program, {"raise"}, MODELS) and "later" in outages_of(program),
        "agent(parallel(raise_(outage='later'), model(queued=True)))",
    ),
    # A handler raises beside a wait. A branch in `callThrough` or `once` then gets the warning about a slow pause.
    KnownFault(
        "error_beside_a_wait_warns_of_a_pause",
        r"pauses for a message before (once|a wait for a limiter)",
        lambda program: has_failing_branch(program, WAITS),
        "agent(parallel(approval(), parallel(raise_(), once())))",
        "--mode typescript",
    ),
    # A step's error waits for the gather beside it. If that is slow, the worker tells an agent to set `pause_after`.
    KnownFault(
        "failed_tool_waits_for_its_gather",
        r"has met an error, but cannot start again",
        lambda program: any(has_failing_branch(node, JOB_WAITS) for node in walk(program) if is_step(node)),
        "agent(catch(step(parallel(sub_agents(agent(flaky_effect())), flaky_effect()))))",
        "--incident delay@14",
    ),
    # An interrupt lets the steps in progress finish, but it cuts off a `once` function, which then runs again.
    KnownFault(
        "retry_later_cuts_off_once",
        r"ran again",
        lambda program: is_beside(program, {"raise"}, {"once"}) and "later" in outages_of(program),
        "agent(parallel(step(raise_(outage='later')), once()))",
    ),
    # A step's error is dropped once another branch has interrupted the attempt, so the step runs again.
    KnownFault(
        "interrupt_drops_a_step_error",
        r"ran again",
        lambda program: is_beside(program, {"failing-effect"}, {"ask", "raise"}),
        "agent(parallel(step(raise_(outage='later')), failing_effect(takes=2)))",
    ),
    # A closed stream is recorded as an error, so a shutdown can drop it in the same way.
    KnownFault(
        "shutdown_repeats_a_closed_stream",
        r"ran again",
        lambda program: is_beside(program, {"cut-stream", "closed-stream"}),
        "agent(draft(), parallel(cut_stream(), loop(loop(model()))))",
        "--mode threads --seed 1 --incident shutdown@5",
        ("shutdown", "move"),
    ),
    # The estimate of the cluster's time falls back to a whole second at each response. If a deadline is just after that
    # second, the job pauses for the same few milliseconds until the next one.
    KnownFault(
        "timeout_restarts_a_job_for_a_second",
        r"has started \d+ times",
        lambda program: has(program, "timer") or any(map(may_time_out, nodes(program, "ask"))),
        "agent(timeout(agent(ask(seconds=0)), in_step=True))",
        "--mode threads --seed 30021 --style trees",
    ),
    # Without `pause_after`, a gather ends just after the time for the branches beside a wait is up. The next step is
    # refused, and nothing wakes the job.
    KnownFault(
        "gather_ends_just_after_replay_timeout",
        r"the program hangs",
        lambda program: has(program, "consultation") and any((node.get("takes") or 0) > 29 for node in walk(program)),
        "agent(consultation(agent(effect(takes=30.02))), queue='keeping')",
        "--style trees",
    ),
]


def possible_faults(program, incidents=()):
    """Return the known faults that a program can meet in a run with these kinds of incident."""
    faults = [fault for fault in KNOWN_FAULTS if not fault.incidents or set(fault.incidents) & set(incidents)]
    return [fault for fault in faults if fault.has_shape(program)]


def find_known_fault(program, problems, incidents):
    """Return the first known fault that can explain a run's problems, or None."""
    faults = possible_faults(program, incidents)
    return next((fault for fault in faults if any(re.search(fault.symptom, each) for each in problems)), None)
