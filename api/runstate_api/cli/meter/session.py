"""Set up the meter and the run of `runstate meter`, run the command, and report what it spent."""

import argparse
import os
import secrets
import shlex
import sys
from contextlib import suppress
from decimal import Decimal
from typing import Any

import runstate
from runstate.llm import Meter
from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.core.errors import EXIT_FAILED, EXIT_USAGE, CommandError
from runstate_api.cli.core.table import sanitize_lines
from runstate_api.cli.meter.options import meter_options, own_budget
from runstate_api.cli.meter.process import exit_status, holding_signals, run_command
from runstate_api.cli.meter.variables import check_command, command_environment, command_line, provider_urls

DEFAULT_NAME = "meter"  # of the parent run too, because any script's `runstate.finish()` would end the SDK's default


def run(arguments: argparse.Namespace) -> int:
    """Run the command, and return its exit status."""
    command = arguments.command[1:] if arguments.command[:1] == ["--"] else arguments.command
    check_command(command)
    providers = provider_urls(os.environ, arguments.base_url)
    space = SpaceReader.from_arguments(arguments)
    space.require_feature_level(3, "`runstate meter`")
    options = meter_options(arguments, space)
    try:
        with holding_signals(), _connect(space, arguments) as client:
            label = sanitize_lines(os.path.basename(command[0]))
            own = client.child(label or None, key=secrets.token_hex(8), tags=dict(arguments.tag) or None)
            endpoint = Meter(arguments.name or DEFAULT_NAME, runstate=own, **options).endpoint(providers)
            client.setup(budgets=options["budgets"])
            run_id, code = own.run_id(), 0
            try:
                with endpoint as local_urls:
                    code = run_command(command_line(command, local_urls), command_environment(os.environ, local_urls))
            except runstate.RunstateError as refusal:
                _print(f"the meter refused a call: {_explain(refusal, arguments)}")
                code = code or EXIT_FAILED
            finally:
                with suppress(runstate.RunstateError):
                    own.finish()
            if options["budgets"]:
                _print(_spending(space, run_id))
    except runstate.RunstateError as error:
        raise CommandError(str(error), EXIT_USAGE if isinstance(error, runstate.ConfigError) else EXIT_FAILED) from None
    return exit_status(code)


def _connect(space: SpaceReader, arguments: argparse.Namespace) -> runstate.Runstate:
    parent = arguments.parent or os.environ.get("RUNSTATE_RUN", "").strip() or DEFAULT_NAME
    return runstate.Runstate(
        api_key=space.key, space_id=space.id, endpoints=space.endpoints, proxy=arguments.proxy, run=parent
    )


def _explain(refusal: runstate.RunstateError, arguments: argparse.Namespace) -> str:
    """Return the refusal's message, with a remedy that still applies when the command's run has ended."""
    if not isinstance(refusal, runstate.BudgetExceededError) or refusal.budget is None:
        return str(refusal)
    if refusal.budget == own_budget(arguments.budget):
        return f"too little is left of --budget {arguments.budget}. Resume the agent with a new --budget."
    selection = shlex.join([refusal.budget, *(["--key", refusal.key] if refusal.key else [])])
    return f"{str(refusal).removesuffix('.')}. To raise it, run `runstate limits set {selection} --limit AMOUNT`."


def _spending(space: SpaceReader, run_id: str) -> str:
    """Describe a run's spending. Each of its budgets was charged for the same calls, so any one of them shows it."""
    try:
        rows = list(space.rows("/spending", "spending", scopeId=run_id, period="all"))
    except CommandError as error:
        return f"failed to read what the command spent: {error}. Try `runstate spending --run {run_id}`."
    row: dict[str, Any] = rows[0] if rows else {"amount": "0.00", "calls": 0}
    estimated = f", of which {row['estimated']} USD is estimated" if Decimal(row.get("estimated", 0)) else ""
    return f"spent {row['amount']} USD in {row['calls']} call{'s' * (row['calls'] != 1)}{estimated} (run {run_id})"


def _print(message: str) -> None:
    with suppress(OSError):  # the terminal has closed
        print(sanitize_lines(f"runstate: {message}"), file=sys.stderr, flush=True)
