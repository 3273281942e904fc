"""The faults that the simulator has found in the SDKs, each with the smallest program that showed it.

The second item has the options of `python -m tests.sdk_simulation run`. When you have fixed a fault, add it here and
to chaos/README.md.
"""

PAST_FAULTS = {
    "error_beside_new_question_diverges": (
        "agent(model(), parallel(ask(), raise_()))",
        "",
    ),
    "wait_starts_after_sibling_failed": (
        "agent(model(), parallel(timer(), raise_()))",
        "--seed 1",
    ),
    "cut_off_worker_keeps_retrying_a_step": (
        "agent(draft(), step(raise_(outage='listed'), attempts=8))",
        "--mode threads --incident partition@3",
    ),
    "retried_step_runs_a_branch_twice": (
        "agent(step(parallel(raise_(), sequence(effect(), delay(), effect(takes=2))), attempts=8))",
        "",
    ),
    "failed_tool_leaves_its_question": (
        "agent(catch(step(parallel(raise_(outage='fatal'), ask()))))",
        "",
    ),
    "failed_tool_takes_an_answer": (
        "agent(catch(step(parallel(ask(), flaky_effect(), is_group=True))))",
        "",
    ),
    "import_loses_the_order_of_results": (
        "agent(race(agent(effect()), agent(raise_(outage='listed'))), approval())",
        "--incident move@14",
    ),
    "race_replay_ends_in_one_turn": (
        "agent(race(agent(effect(takes=2), turns=2), agent(effect()), then='collect-first'), approval())",
        "",
    ),
    "later_result_replaces_a_handled_failure": (
        "agent(send(agent(raise_(outage='fatal')), parallel(flaky_effect(), result()), result()), approval())",
        "--seed 6",
    ),
    "new_result_is_placed_before_a_replayed_one": (
        "agent(draft(), parallel(call(agent(raise_(part='fleeting', outage='fatal'), streams=True)), "
        "race(agent(effect(part='fleeting', takes=5), streams=True, turns=2), agent(effect(), streams=True), "
        "then='collect-first')), approval(), streams=True)",
        "--seed 62031",
    ),
    "parallel_waits_for_one_job_swap_a_timeout": (
        "agent(send(agent(ask()), parallel(result(queued=True, seconds=1), result())))",
        "--seed 647",
    ),
    "timeout_during_write_is_forgotten": (
        "agent(own_timeout(effect()), approval())",
        "--incident delay@1",
    ),
    "timeout_fires_only_in_replay": (
        "agent(parallel(sequence(effect(), own_timeout(effect(takes=2))), sequence(effect(takes=0.7), "
        "own_timeout(effect(takes=0.7)))), approval())",
        "",
    ),
    "retry_stalls_behind_clean_up": (
        "agent(saga(parallel(call(agent(raise_(outage='fatal'))), call(agent(effect(takes=2))), is_group=True)))",
        "",
    ),
    "child_run_repeats_sub_agents": (
        "agent(run(sub_agents(agent(effect(takes=2))), is_keyless=True))",
        "",
    ),
    "child_run_sends_a_job_twice": (
        "agent(draft(), run(call(agent(effect())), is_keyless=True))",
        "--incident cancel@3",
    ),
    "child_run_loses_its_job_at_an_import": (
        "agent(draft(), run(call(agent(effect(takes=2))), is_keyless=True))",
        "--incident move@2",
    ),
    "raised_failure_stays_after_import": (
        "agent(draft(), call(agent(raise_(outage='fatal'))))",
        "--incident move@11",
    ),
    "discarded_failure_breaks_an_imported_call": (
        "agent(draft(part='steady'), parallel(step(call(agent(raise_(outage='fatal'), streams=True), "
        "part='changing'), attempts=8), effect(), is_group=True), approval(), streams=True)",
        "--seed 80160 --incident delay@8 --incident move@35 --incident outage@42",
    ),
    "outage_makes_replay_diverge": (
        "agent(parallel(sequence(once(), effect()), effect(takes=2)), approval())",
        "--incident outage@11",
    ),
    "outage_makes_a_branch_look_stuck": (
        "agent(effect(), parallel(ask(), sequence(once(), once())))",
        "--incident outage@5",
    ),
    "discarded_sub_agent_asks_again": (
        "agent(draft(), sub_agents(agent(ask())))",
        "--incident repair@6",
    ),
    "passing_error_becomes_permanent": (
        "agent(parallel(timer(), flaky_effect()))",
        "--seed 17",
    ),
    "shared_declaration_ignores_outage_grace": (
        "agent(draft(), send(agent(model(), queue='impatient'), delay(), model()))",
        "--incident outage@6",
    ),
    "late_hold_ignores_outage_grace": (
        "agent(draft(), parallel(model(), model()))",
        "--mode threads --seed 28 --incident delay@6 --incident outage@11",
    ),
    "retry_later_blames_a_shared_task": (
        "agent(parallel(raise_(outage='later'), model(queued=True)))",
        "",
    ),
    "error_beside_a_wait_warns_of_a_pause": (
        "agent(parallel(approval(), parallel(raise_(), once())))",
        "--mode typescript",
    ),
    "failed_tool_waits_for_its_gather": (
        "agent(catch(step(parallel(sub_agents(agent(flaky_effect())), flaky_effect()))))",
        "--incident delay@14",
    ),
    "retry_later_cuts_off_once": (
        "agent(parallel(step(raise_(outage='later')), once()))",
        "",
    ),
    "interrupt_drops_a_step_error": (
        "agent(parallel(step(raise_(outage='later')), failing_effect(takes=2)))",
        "",
    ),
    "shutdown_repeats_a_closed_stream": (
        "agent(draft(), parallel(cut_stream(), loop(loop(model()))))",
        "--mode threads --seed 1 --incident shutdown@5",
    ),
    "timeout_restarts_a_job_for_a_second": (
        "agent(timeout(agent(ask(seconds=0)), in_step=True))",
        "--mode threads --seed 30021 --style trees",
    ),
    "second_retry_reopens_an_earlier_failure": (
        "agent(draft(), parallel(call(agent(raise_(outage='fatal')), part='steady'), saga(parallel("
        "call(agent(raise_(outage='fatal'))), call(agent(raise_(outage='fatal'))), is_group=True), part='fleeting'), "
        "part='fleeting'), approval())",
        "--seed 91074",
    ),
    "pause_for_the_gather_of_a_failed_try": (
        "agent(step(parallel(sub_agents(agent(effect(takes=20))), raise_()), attempts=8))",
        "",
    ),
    "wait_cuts_off_a_lookup_after_an_import": (
        "agent(draft(), sequence(parallel(stream(), flaky_effect()), parallel(race(agent(effect(takes=5), turns=2), "
        "agent(effect(part='fleeting')), part='fleeting', queued=True, then='collect-first'), timer(queued=True))), "
        "approval(), queue='pooled', streams=True)",
        "--seed 101155 --incident cancel@16 --incident move@31",
    ),
    "slow_release_warns_of_a_held_slot": (
        "agent(draft(), parallel(effect(takes=0.7), parallel(parallel(call(agent(effect(part='changing', takes=2))), "
        "limited(paid(part='fleeting'))), model()), part='fleeting'), approval(queued=True), queue='pooled', "
        "streams=True)",
        "--seed 91993",
    ),
    "orphaned_try_skips_a_recorded_notification": (
        "agent(step(parallel(call(agent(raise_(outage='fatal'))), step(parallel(call(agent(raise_(outage='fatal'))), "
        "ask(notify='notify')), attempts=8)), attempts=8))",
        "",
    ),
    "gather_fails_after_replay_timeout": (
        "agent(consultation(agent(effect(takes=40), raise_(outage='fatal'))), queue='keeping')",
        "--style trees",
    ),
    "failed_gather_notes_its_run_from_before_an_import": (
        "agent(run(sub_agents(agent(effect(), ask(), raise_(outage='fatal'))), is_keyless=True))",
        "--incident move@3",
    ),
    "gather_ends_just_after_replay_timeout": (
        "agent(consultation(agent(effect(takes=30.02))), queue='keeping')",
        "--style trees --seed 24",
    ),
    "declining_build_makes_an_error_final": (
        "agent(draft(), parallel(sequence(effect(queued=True), sub_agents(agent(effect(takes=0.7), streams=True)), "
        "part='fleeting'), sub_agents(agent(sequence(effect(), effect(part='changing')), streams=True))), "
        "effect(part='steady'), streams=True)",
        "--seed 300025 --incident cancel-any@8 --incident cancel@19 --incident deploy@26 --incident deploy@27",
    ),
    "cancelled_job_warns_of_a_pause": (
        "agent(step(parallel(ask(), checked_stream())))",
        "--style bare-branches --incident cancel-any@4",
    ),
    "swapped_children_repeat_a_once_function": (
        "agent(parallel(run(flaky_effect(), is_keyless=True), run(once(), stream(), is_keyless=True)))",
        "--mode threads --incident cancel-any@10",
    ),
    "final_error_keeps_a_passing_one": (
        "agent(parallel(step(flaky_effect()), saga(effect(), call(agent(raise_(outage='fatal'), effect()))), "
        "is_group=True))",
        "--mode typescript --style fan-outs",
    ),
    "failure_lists_a_withdrawn_question_again": (
        "agent(catch(parallel(flaky_effect(), step(ask()), is_group=True)), raise_(outage='fatal'))",
        "--style fan-outs",
    ),
    "withheld_error_leaves_a_closed_stream_open": (
        "agent(draft(), saga(parallel(ask(), call(agent(raise_(outage='fatal'), streams=True)), tool_stream(), "
        "is_group=True), part='fleeting'), raise_(outage='fatal'), streams=True)",
        "--style fan-outs --seed 411927",
    ),
    "replayed_error_cancels_work_that_had_begun": (
        "agent(draft(part='fleeting'), saga(parallel(step(raise_()), model(), sequence(effect(takes=0.3), effect()), "
        "effect(), permits=2)), approval(), streams=True)",
        "--mode threads --style fan-outs --seed 412468",
    ),
    "replayed_error_cancels_a_branch_before_its_model_call": (
        "agent(draft(), catch(parallel(sequence(effect(takes=0.3), effect(queued=True)), step(sequence("
        "effect(takes=0.7), flaky_effect())), paid(queued=True), sequence(effect(), delay(varies=True), model()), "
        "is_group=True, permits=2)), raise_(queued=True, outage='fatal'), queue='shipped')",
        "--style fan-outs --seed 7",
    ),
    "pause_leaves_a_call_that_has_just_begun": (
        "agent(parallel(sequence(loop(once()), once()), timer()))",
        "--mode typescript --style bare-branches --seed 1",
    ),
    "model_call_takes_the_permit_of_a_retry": (
        "agent(parallel(call(agent(raise_(outage='fatal'))), model(takes=3), effect(), settles=True, permits=2))",
        "",
    ),
    "result_after_an_error_cancels_work_that_had_begun": (
        "agent(saga(parallel(paid(), paid(), step(flaky_effect()), effect(), permits=2)))",
        "--mode threads --style fan-outs --seed 503676",
    ),
    "replay_begins_work_that_was_cancelled": (
        "agent(saga(parallel(model(), model(), flaky_effect(), model(), model(), effect(), permits=3)))",
        "--mode threads --style fan-outs --seed 3",
    ),
    "error_overtakes_a_send_after_an_import": (
        "agent(catch(parallel(step(flaky_effect()), call(agent(effect())), is_group=True)), approval())",
        "--seed 1 --incident move@10",
    ),
    "step_starts_while_an_error_is_written": (
        "agent(catch(parallel(sequence(delay(), effect()), flaky_effect(), is_group=True)), approval())",
        "--seed 1 --incident delay@1",
    ),
    "outlived_step_repeats_its_records": (
        "agent(catch(parallel(step(effect(), flaky_effect()), flaky_effect())), raise_(outage='fatal'), "
        "queue='pooled')",
        "--mode threads --style fan-outs",
    ),
    "outage_in_a_replay_warns_of_a_lost_slot": (
        "agent(draft(), parallel(sequence(effect(part='steady', queued=True, takes=0.3), delay(varies=True), "
        "model(takes=1.5), part='changing'), sequence(effect(takes=0.7), effect(), part='steady'), saga(effect(), "
        "step(call(agent(raise_(part='changing', outage='fatal'), effect(takes=0.7)))), follow='keyed-step')), "
        "raise_(outage='fatal'))",
        "--mode typescript --style fan-outs --seed 550301 --incident partition@27",
    ),
    "closed_stream_counts_as_unread": (
        "agent(effect(), once(), ask(), step(step(closed_stream(part='changing'), failing_model(), failing_effect()), "
        "loop(ask(), emit())), streams=True)",
        "--mode typescript --style bare-branches --seed 2 --incident cancel-any@1 --incident delay@32",
    ),
}
