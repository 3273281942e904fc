"""`runstate meter`: run a command whose LLM calls pass through a meter's endpoint."""

import argparse
import re
from decimal import Decimal

from runstate_api.cli.client.settings import add_connection_options, is_configured
from runstate_api.cli.common.listing import positive_integer, run_tag
from runstate_api.cli.core.durations import duration
from runstate_api.cli.core.startup import import_aiohttp_without_cas
from runstate_api.cli.core.types import Commands
lazy from runstate_api.cli.meter.session import run

RATE_LIMITS: dict[str, str] = {
    "rpm": "requests per minute",
    "tpm": "input and output tokens per minute",
    "input_tpm": "input tokens per minute",
    "output_tpm": "output tokens per minute",
    "concurrency": "calls in progress",
}


def register(commands: Commands) -> None:
    meter = commands.add_parser(
        "meter",
        usage="%(prog)s [OPTIONS] -- COMMAND [ARGUMENT ...]",
        help="run an agent under a budget and rate limits",
        description="Run COMMAND with base URL variables that lead to Anthropic, OpenAI and Gemini through a meter, "
        "and print what it spent on standard error. A variable that is already set names the server to forward to. In "
        "an ARGUMENT, a variable's name in braces, such as {OPENAI_BASE_URL}, stands for its local URL. The exit "
        "status is that of COMMAND, or 70 if it succeeded although the meter cut it short. This is not a sandbox: a "
        "program that ignores the variables is not limited. Without a configured cluster, a private in-memory server "
        "counts the spending, and nothing is shared or kept. It needs the `llm` extra.",
    )
    meter.add_argument("command", metavar="COMMAND", nargs=argparse.REMAINDER, help="the agent and its arguments")
    add = meter.add_argument
    add("--budget", type=_dollars, metavar="DOLLARS", help="spending limit of this command, or of all with its --name")
    add("--name", metavar="NAME", help="share the budget and rate limits with all commands and meters of this name")
    for option, what in RATE_LIMITS.items():
        add(f"--{option.replace('_', '-')}", type=positive_integer, metavar="N", help=f"{what}; requires --name")
    add("--charge", action="append", default=[], metavar="BUDGET", help="also charge this existing budget (repeatable)")
    add("--tag", action="append", default=[], type=run_tag, metavar="NAME=VALUE", help="tag the run (repeatable)")
    add("--run", dest="parent", metavar="NAME", help="parent of the command's run (default: meter) [RUNSTATE_RUN]")
    add(
        "--base-url",
        action="append",
        default=[],
        metavar="VARIABLE=URL",
        help="also forward to URL, and give the command the local URL in VARIABLE (repeatable)",
    )
    options = meter.add_argument_group("options of the meter")
    options.add_argument("--prices", metavar="JSON", help='dollars per million tokens: {"MODEL": {"input": N, ...}}')
    options.add_argument("--provider", metavar="ID", help="the provider whose prices a gateway charges, such as openai")
    options.add_argument(
        "--reserve",
        choices=("estimate", "strict"),
        default="strict",
        help="reserve a call's expected or worst-case price (default: %(default)s)",
    )
    options.add_argument(
        "--stopped-streams",
        choices=("estimate", "reservation"),
        default="estimate",
        help="what a stream that ends early is charged (default: %(default)s)",
    )
    options.add_argument(
        "--unmetered",
        choices=("warn", "error"),
        help="send or refuse every request that the meter cannot account for (default: refuse those known to be paid)",
    )
    options.add_argument("--timeout", type=duration, metavar="DURATION", help="longest wait of a call (default: 10m)")
    add_connection_options(meter, of_space=True)
    meter.set_defaults(run=_run)


def _dollars(text: str) -> str:
    """An argparse `type` that returns an amount with two decimal places."""
    if not re.fullmatch(r"[0-9]*\.?[0-9]{1,2}", text) or not Decimal(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive amount in whole cents, such as 5 or 0.25")
    return f"{Decimal(text):.2f}"


def _run(arguments: argparse.Namespace) -> int:
    if not is_configured(arguments):  # aiohttp then reaches only the private server
        import_aiohttp_without_cas()
    return run(arguments)  # only now are the SDK and aiohttp imported
