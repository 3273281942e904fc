"""`runstate map`: run a job for each row of a file, and write the results to another."""

import argparse
from pathlib import Path

from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.common.listing import positive_integer
from runstate_api.cli.core.types import Commands
lazy from runstate_api.cli.map.session import run


def register(commands: Commands) -> None:
    command = commands.add_parser(
        "map",
        help="run a job for each row of a file",
        description="Send each row of FILE to the workers of QUEUE, and write each result beside its input as it "
        "comes. The whole file is checked first. Ctrl-C withdraws the rows that have not started. Running the command "
        "again pays for no finished row, and rewrites the output. Exit status: 0 if all rows have succeeded, 1 if "
        "some have failed, 75 at a spent cap, 64 for an invalid file, and 70 if the batch has stopped otherwise.",
    )
    add = command.add_argument
    add("queue", metavar="QUEUE", help="name of a queue or an agent")
    add("file", type=Path, metavar="FILE", help="the rows: a .csv or .tsv file with a header, or a .jsonl file")
    add("--output", type=Path, metavar="FILE", required=True, help="the results: a .csv, .tsv or .jsonl file")
    add("--name", metavar="NAME", help="name of the batch; a new one runs all rows again (default: the name of FILE)")
    add("--limit", type=positive_integer, metavar="N", help="run only the first N rows, and estimate the whole file")
    add("--retry-failed", action="store_true", help="run the rows again that have failed before")
    add("--ordered", action="store_true", help="write the rows in input order; a slow row then holds back the others")
    add("--max-failures", type=positive_integer, metavar="N", help="stop after N failures in a row (default: 20)")
    add("--window", type=positive_integer, metavar="N", help="most rows that are unfinished at once (default: 256)")
    add("--run", dest="parent", metavar="NAME", help="run that the workers serve (default: default) [RUNSTATE_RUN]")
    add = command.add_argument_group("options of the input").add_argument
    add("--delimiter", type=_character, metavar="CHARACTER", help="separator of the cells, such as ';' or tab")
    add("--encoding", default="utf-8", metavar="NAME", help="such as cp1252 or utf-16 (default: %(default)s)")
    add("--skip-lines", type=positive_integer, default=0, metavar="N", help="ignore N lines above the header")
    add_connection_options(command, of_space=True)
    command.set_defaults(run=_run)


def _character(text: str) -> str:
    if text in ("tab", r"\t"):
        return "\t"
    if len(text) != 1 or text in '"\r\n':
        raise argparse.ArgumentTypeError(f"{text!r} is not a separator; pass one character, such as ';', or tab")
    return text


def _run(arguments: argparse.Namespace) -> int:
    return run(arguments)  # only now is the SDK imported
