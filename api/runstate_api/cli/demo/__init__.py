"""`runstate demo`: run jobs on a temporary cluster, kill a worker and the leader, and check the outcome.

    session.py     the temporary directory, the environment, signals and cleanup
    scenario.py    the steps of the demo, and the collection of evidence
    processes.py   the node and worker processes
    worker.py      the worker, written with the public SDK; `__main__.py` starts it
    workload.py    the names and sizes that the scenario and the workers share
    records.py     the log that each worker keeps of its own calls
    checks.py      the evidence, and the checks that evaluate it
    display.py     progress and the final report

Only `scenario.py` and `worker.py` import the SDK. Neither is loaded for `--help`.
"""

import argparse

from runstate_api.cli.core.types import Commands
lazy from runstate_api.cli.demo.session import run_demo


def register(commands: Commands) -> None:
    demo = commands.add_parser(
        "demo",
        help="watch a temporary cluster survive the loss of a worker and the leader",
        description="Start a temporary three-node cluster and several workers that share durable jobs, a rate limit "
        "and a budget. Kill a worker and the leader, then check that the worker's job resumed without repeating a "
        "finished call, and check the results, the rate and the spending. The model is simulated. The demo uses its "
        "own ports and a temporary directory, and ignores RUNSTATE_* variables. Exit status: 0 if all checks pass, "
        "70 if a check or the demo fails.",
    )
    demo.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    return run_demo()
