"""Set up the meter and the run of `runstate meter`, run the command, and report what it spent."""

import argparse
import json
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
from runstate_api.cli.meter import RATE_LIMITS
from runstate_api.cli.meter.process import exit_status, holding_signals, run_command
from runstate_api.cli.meter.variables import check_command, command_environment, command_line, provider_urls

DEFAULT_NAME = "meter"  # of the parent run too, because any script's `runstate.finish()` would end the SDK's default
_PASSED_ON = ("provider", "reserve", "stopped_streams", "unmetered", "timeout")


def run(arguments: argparse.Namespace) -> int:
    """Run the command, and return its exit status."""
    command = arguments.command[1:] if arguments.command[:1] == ["--"] else arguments.command
    check_command(command)
    options, providers = _meter_options(arguments), provider_urls(os.environ, arguments.base_url)
    space = SpaceReader.from_arguments(arguments)
    space.require_feature_level(3, "`runstate meter`")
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


def _meter_options(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the arguments of `Meter`. Raises CommandError."""
    limits = {option: value for option in RATE_LIMITS if (value := getattr(arguments, option)) is not None}
    if limits and arguments.name is None:
        flag = "--" + next(iter(limits)).replace("_", "-")
        raise CommandError(f"{flag} is shared by name; add --name, such as --name anthropic", EXIT_USAGE)
    if "" in (arguments.name, arguments.parent):  # probably an unset shell variable
        raise CommandError("--name and --run must not be empty", EXIT_USAGE)
    budgets: dict[str, Any] = {name: {} for name in arguments.charge}
    if (limit := arguments.budget) is not None:
        # The limit of a budget per run applies to each run, so one budget serves all commands with this limit.
        budgets |= {arguments.name: limit} if arguments.name else {_own_budget(limit): {"limit": limit, "per": "run"}}
    if not (budgets or limits):
        raise CommandError("nothing to limit; pass --budget, --charge or a rate limit such as --rpm", EXIT_USAGE)
    try:
        prices = None if arguments.prices is None else json.loads(arguments.prices, parse_float=str)
    except ValueError as error:
        example = '{"my-model": {"input": 3, "output": 15}}'
        raise CommandError(f"--prices: invalid JSON ({error}); write it like '{example}'", EXIT_USAGE) from None
    passed = {option: getattr(arguments, option) for option in _PASSED_ON}
    return {**limits, **passed, "budgets": budgets, "prices": prices}


def _own_budget(limit: str) -> str:
    return f"{DEFAULT_NAME}:{limit}"


def _connect(space: SpaceReader, arguments: argparse.Namespace) -> runstate.Runstate:
    parent = arguments.parent or os.environ.get("RUNSTATE_RUN", "").strip() or DEFAULT_NAME
    return runstate.Runstate(
        api_key=space.key, space_id=space.id, endpoints=space.endpoints, proxy=arguments.proxy, run=parent
    )


def _explain(refusal: runstate.RunstateError, arguments: argparse.Namespace) -> str:
    """Return the refusal's message, with a remedy that still applies when the command's run has ended."""
    if not isinstance(refusal, runstate.BudgetExceededError) or refusal.budget is None:
        return str(refusal)
    if refusal.budget == _own_budget(arguments.budget):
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
