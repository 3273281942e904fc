"""How the benchmark talks to a caller or worker process.

A program starts as `python -m MODULE caller|worker [ARGUMENT ...]`. It writes one line of JSON to stdout when it is
ready, and one in reply to each command on stdin. This module imports only the standard library.
"""

import json
import sys
import time
from collections.abc import Callable

CONCURRENCY = 32


def echo(number: int) -> int:
    """The synchronous handler of every system."""
    return number


async def aecho(number: int) -> int:
    """The async handler of every system that supports one."""
    return number


def run(caller: Callable[..., None], worker: Callable[..., None]) -> None:
    """Run the role that the command line names."""
    role, *arguments = sys.argv[1:]
    {"caller": caller, "worker": worker}[role](*arguments)


def report_ready() -> None:
    print(json.dumps({}), flush=True)


def serve_commands(**commands: Callable[..., object]) -> None:
    """Report that the program is ready, then run and time each command until stdin closes.

    Every caller has `gather(numbers)`, which returns the results in order, and `call(number)`. If the system supports
    async handlers, `gather_async(numbers)` sends the jobs to one.
    """
    report_ready()
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        began = time.perf_counter()
        result = commands[name](*arguments)
        print(json.dumps({"seconds": time.perf_counter() - began, "result": result}), flush=True)
