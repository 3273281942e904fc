"""`part`, which adds text of the program's own to a job's stream."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from runstate._operations.durable.routines import ROUTINE
from runstate._operations.job_context import JOB
from runstate._operations.streams.parts import Part
from runstate._runtime.checking import is_checking
from runstate._runtime.reporting import report_once
from runstate.errors import ConfigError
from runstate.keys import check_name


@contextmanager
def part(name: str) -> Iterator[Callable[[str], None]]:
    """Add a part to the stream of the running job, and yield the function that appends text to it.

    That function never waits, so async code uses the same block. Each block is a part of its own. A replay that writes
    the same text sends nothing, and any other text replaces the part. Without `stream=True`, or outside a job, the
    function does nothing.

    Args:
        name: What readers get as the `name` of its pieces.

    Raises:
        ConfigError: The name is invalid, or the function is called with something other than a string.

    Example:
        with runstate.part("status") as write:
            write("Searching…")
    """
    opened = _open(check_name(name, "part"))

    def write(text: str) -> None:
        if not isinstance(text, str):
            raise ConfigError(f"part {name!r}: can write only a string, not {text!r:.80}; convert it first")
        if opened is not None:
            opened.write(text)

    try:
        yield write
    except BaseException as error:
        if opened is not None and isinstance(error, Exception):  # after an interrupt, the next attempt continues it
            opened.end()
        raise
    if opened is not None:
        opened.end()


def _open(name: str) -> Part | None:
    if not name.isprintable():
        raise ConfigError(f"part: must be a printable name, not {name!r:.80}")
    routine = ROUTINE.get()
    if routine is None:
        if (job := JOB.get()) is not None and job.streams and not is_checking():
            report_once(
                f"job {job.delivery.message['taskId']}: part {name!r} is not streamed, because the job's history does "
                "not cover the code that writes it, as in a `once` function. Write it in the handler or in a step.",
                ("unrecorded part", job.delivery.queue_id),
            )
        return None
    store = routine.execution.store
    if store.stream is None:
        return None
    with store.lock:
        routine.parts[name] += 1
        return store.stream.named_part(routine.number, name, routine.parts[name])
