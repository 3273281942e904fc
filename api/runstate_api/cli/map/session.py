"""Check the files of `runstate map`, run its batch with the SDK, and report how that has ended."""

import argparse
import signal
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from datetime import timedelta
from functools import partial
from itertools import islice
from typing import Any

import runstate
from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.core.errors import EXIT_FAILED, EXIT_USAGE, CommandError
from runstate_api.cli.core.messages import report
from runstate_api.cli.map.reading import read_rows
from runstate_api.cli.map.writing import input_cells, open_output

EXIT_FAILED_ROWS = 1
EXIT_AT_CAP = 75  # a temporary failure in sysexits.h
_TOO_MANY_FAILURES = (
    "the batch has stopped, because too many jobs in a row have failed. Fix the cause and run it again with "
    "--retry-failed, or raise --max-failures."
)


def run(arguments: argparse.Namespace) -> int:
    """Run the batch, and return the exit status."""
    rows = partial(read_rows, arguments.file, arguments.delimiter, arguments.encoding, arguments.skip_lines)
    total, columns = _survey(rows())
    if not total:
        raise CommandError(f"{arguments.file} has no rows. The first line of a table is its header.", EXIT_USAGE)
    if arguments.output.exists() and arguments.output.samefile(arguments.file):
        raise CommandError(f"{arguments.output} is the input. Choose another --output.", EXIT_USAGE)
    space = SpaceWriter.from_arguments(arguments)
    if not any(queue["name"] == arguments.queue for queue in space.get("/mailboxes")["mailboxes"]):
        raise CommandError(f"no queue is named {arguments.queue!r}. Check the name, or start a worker.", EXIT_USAGE)
    name = arguments.name or arguments.file.name
    given = {option: value for option in ("window", "max_failures") if (value := getattr(arguments, option))}
    options = {"ordered": arguments.ordered, "retry_failed": arguments.retry_failed, **given}
    connection = {"api_key": space.key, "space_id": space.id, "endpoints": space.endpoints, "proxy": arguments.proxy}
    try:
        with (
            open_output(arguments.output, f"{arguments.queue}/{name}", columns, arguments.delimiter, total) as write,
            runstate.Runstate(**connection, run=arguments.parent) as client,
            closing(rows()) as inputs,
        ):
            queue: runstate.Queue[Any, Any] = client.queue(arguments.queue)
            batch = queue.map(islice(inputs, arguments.limit), name=name, total=total, **options)
            _write_rows(batch, write)
    except runstate.BudgetExceededError as error:
        raise CommandError(str(error), EXIT_AT_CAP) from None
    except runstate.TaskFailedError as error:
        raise CommandError(f"{_TOO_MANY_FAILURES} The last error: {error.__cause__}") from None
    except runstate.RunstateError as error:
        raise CommandError(str(error), EXIT_USAGE if isinstance(error, runstate.ConfigError) else EXIT_FAILED) from None
    except OSError as error:
        raise CommandError(f"failed to write {arguments.output}: {error}") from None
    if batch.progress.done < total:
        report(_estimate(batch.progress))
    return EXIT_FAILED_ROWS if batch.progress.failed else 0


def _survey(rows: Iterable[Any]) -> tuple[int, list[str]]:
    """Read the whole input before anything is paid for. Return the number of its rows, and its columns."""
    total = 0
    columns: dict[str, Any] = {}
    for row in rows:
        total += 1
        columns |= input_cells(row)
    return total, list(columns)


def _write_rows(batch: runstate.Batch[Any, Any], write: Callable[[Mapping[str, Any]], None]) -> None:
    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that it also withdraws the waiting rows
    try:
        with closing(iter(batch)) as rows:
            for row in rows:
                error = None if row.error is None else str(row.error)
                job = None if row.job is None else row.job.id
                write({"index": row.index, "input": row.input, "result": row.result, "error": error, "job": job})
    finally:
        signal.signal(signal.SIGTERM, handler)
        _summarize(batch.progress)


def _summarize(progress: runstate.BatchProgress) -> None:
    if not sys.stderr.isatty():  # a terminal has the bar
        report(str(progress))
    if progress.reused:
        report("the reused rows had ended before. After a change to the handler, pass a new --name.")
    if progress.failed:
        report("the output has the errors of the failed rows. To retry them, pass --retry-failed.")


def _estimate(progress: runstate.BatchProgress) -> str:
    if progress.seconds_left is None:
        return "there is no estimate, because no row has run to its end. Pass a higher --limit."
    costs = [f"{amount:.4f} {progress.currencies[name]} of {name!r}, " for name, amount in progress.projected.items()]
    time = timedelta(seconds=round(progress.seconds_left))
    return f"estimate for all {progress.total} rows: {''.join(costs)}{time} more"
