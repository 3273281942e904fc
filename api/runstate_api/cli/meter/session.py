"""Set up the meter and the run of `runstate meter`, run the command, and report what it spent."""

import argparse
import logging
import os
import secrets
import shlex
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from decimal import Decimal
from importlib.util import find_spec
from typing import Any

import runstate
from runstate.llm import Meter
from runstate_api.cli.client.http import ClusterUnavailableError
from runstate_api.cli.client.settings import Connection, find_connection, is_configured
from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.client.space_writer import require_current_level
from runstate_api.cli.core.errors import EXIT_FAILED, EXIT_USAGE, CommandError, missing_extra_error
from runstate_api.cli.core.messages import report
from runstate_api.cli.core.process import exit_status, holding_signals, run_command
from runstate_api.cli.core.table import sanitize_lines
from runstate_api.cli.meter.checks import check_command
from runstate_api.cli.meter.options import meter_options, own_budget
from runstate_api.cli.meter.private_server import private_server, refuse_sharing
from runstate_api.cli.meter.variables import command_environment, command_line, provider_urls
from runstate_statemachine.schema.plurals import pluralize

FIRST_CALL_SECONDS = 60
DEFAULT_NAME = "meter"  # of the parent run too, because any script's `runstate.finish()` would end the SDK's default


def run(arguments: argparse.Namespace) -> int:
    """Run the command, and return its exit status."""
    command = arguments.command[1:] if arguments.command[:1] == ["--"] else arguments.command
    providers, assumed = provider_urls(os.environ, arguments.base_url)
    check_command(command, os.environ, providers, assumed)
    is_private = not is_configured(arguments)
    if is_private:
        refuse_sharing(arguments)
    try:
        with private_server() if is_private else nullcontext(find_connection(arguments)) as connection:
            space = _read(connection)
            require_current_level(space.feature_level)
            options = meter_options(arguments, space)
            _check_prices(options)
            if is_private:
                report("no cluster is configured, so a private in-memory server counts this command's spending")
            with holding_signals(), _connect(space, arguments, is_private=is_private) as client:
                run_id, code = _run_metered(command, providers, client, options, arguments)
                if options["budgets"]:
                    report(_spending(space, run_id) + ("" if is_private else f" (run {run_id})"))
    except runstate.RunstateError as error:
        raise CommandError(str(error), EXIT_USAGE if isinstance(error, runstate.ConfigError) else EXIT_FAILED) from None
    return exit_status(code)


def _read(connection: Connection) -> SpaceReader:
    try:
        return SpaceReader(connection)
    except ClusterUnavailableError as error:
        remedy = "To start this directory's cluster for the command, run `runstate up -- runstate meter ...`"
        raise CommandError(f"{error}\n{remedy}") from None


def _check_prices(options: Mapping[str, Any]) -> None:
    if options["budgets"] and options["prices"] is None and find_spec("genai_prices") is None:
        raise missing_extra_error("find prices", "genai-prices", "llm")


def _connect(space: SpaceReader, arguments: argparse.Namespace, *, is_private: bool) -> runstate.Runstate:
    parent = arguments.parent or os.environ.get("RUNSTATE_RUN", "").strip() or DEFAULT_NAME
    proxy = "none" if is_private else arguments.proxy
    return runstate.Runstate(api_key=space.key, space_id=space.id, endpoints=space.endpoints, proxy=proxy, run=parent)


def _run_metered(
    command: list[str],
    providers: Mapping[str, str],
    client: runstate.Runstate,
    options: Mapping[str, Any],
    arguments: argparse.Namespace,
) -> tuple[str, int]:
    """Return the ID of the command's run, and the result of `run_command`."""
    label = sanitize_lines(os.path.basename(command[0]))
    own = client.child(label or None, key=secrets.token_hex(8), tags=dict(arguments.tag) or None)
    endpoint = Meter(arguments.name or DEFAULT_NAME, runstate=own, **options).endpoint(providers)
    client.setup(budgets=options["budgets"])
    run_id, code = own.run_id(), None
    try:
        with _printing_targets(), endpoint as local_urls, _warning_if_unused(lambda: endpoint.calls):
            code = run_command(command_line(command, local_urls), command_environment(os.environ, local_urls))
    except runstate.RunstateError as refusal:
        if code is None:
            raise
        report(f"the meter refused a call: {_explain(refusal, arguments)}")
        code = code or EXIT_FAILED
    finally:
        with suppress(runstate.RunstateError):
            own.finish()
    return run_id, code


@contextmanager
def _warning_if_unused(count_calls: Callable[[], int]) -> Iterator[None]:
    """The endpoint warns only at its end, by which time an agent that bypasses it has spent the money."""

    def check() -> None:
        if not count_calls():
            report(
                "no LLM call has come through the meter in its first minute. If the agent is making calls, they are "
                "neither limited nor charged. Check that it takes its base URL from the environment."
            )

    timer = threading.Timer(FIRST_CALL_SECONDS, check)
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


class _Printer(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        report(record.getMessage())


@contextmanager
def _printing_targets() -> Iterator[None]:
    logger = logging.getLogger("runstate.endpoint")
    logger.setLevel(logging.INFO)
    logger.addHandler(printer := _Printer())
    try:
        yield
    finally:
        logger.removeHandler(printer)


def _explain(refusal: runstate.RunstateError, arguments: argparse.Namespace) -> str:
    """Return the refusal's message, with a remedy that still applies when the command's run has ended."""
    if not isinstance(refusal, runstate.BudgetExceededError) or refusal.budget is None:
        return str(refusal)
    if refusal.budget == own_budget(arguments.budget):
        alternative = ", or with --reserve estimate" if arguments.reserve == "strict" else ""
        return (
            f"too little is left of --budget {arguments.budget} for what the next call can cost. Resume the agent with "
            f"a new --budget{alternative}."
        )
    message = str(refusal).removesuffix(".").replace('reserve="estimate"', "--reserve estimate")
    selection = shlex.join([refusal.budget, *(["--key", refusal.key] if refusal.key else [])])
    return f"{message}. To raise the budget, run `runstate limits set {selection} --limit AMOUNT`."


def _spending(space: SpaceReader, run_id: str) -> str:
    """Describe a run's spending. Each of its budgets was charged for the same calls, so any one of them shows it."""
    try:
        rows = list(space.rows("/spending", "spending", scopeId=run_id, period="all"))
    except CommandError as error:
        return f"failed to read what the command spent: {error}. Try `runstate spending --run {run_id}`."
    row: dict[str, Any] = rows[0] if rows else {"amount": "0.00", "calls": 0}
    estimated = f", of which {row['estimated']} USD is estimated" if Decimal(row.get("estimated", 0)) else ""
    return f"spent {row['amount']} USD in {pluralize(row['calls'], 'call')}{estimated}"
