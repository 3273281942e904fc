"""`part`, which adds text of the program's own to a job's stream."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from runstate._core.identity.keys import check_name
from runstate._core.runtime.reporting import report_once
from runstate._core.values.surrogates import join_surrogates
from runstate._core.work.job_context import JOB
from runstate.durable.state.routines import ROUTINE, RUNNING, Routine
from runstate.errors import ConfigError
from runstate.runs.owners import check_job, warn_if_stray
from runstate.streams.choices import UNSTREAMED
from runstate.streams.parts import Part

_UNPRINTABLE = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")  # controls, line breaks, lone surrogates


@contextmanager
def part(name: str) -> Iterator[Callable[[str], None]]:
    """Add a part to the stream of the running job, and yield the function that appends text to it.

    That function never waits, so async code uses the same block. Each block is a part of its own, and so is the text
    that a step writes with it. A replay that writes the same text sends nothing, and any other text replaces the part.
    Without `stream=True`, in a step with `stream=False`, or outside a job, the function does nothing.

    Args:
        name: What readers get as the `name` of its pieces.

    Raises:
        ConfigError: The name is invalid, or the function is called with something other than a string.

    Example:
        with runstate.part("status") as write:
            write("Searching…")
    """
    name = join_surrogates(check_name(name, "part"))
    if _UNPRINTABLE.search(name):
        raise ConfigError(f"part: must be a printable name, not {name!r:.80}")
    check_job(f"part {name!r}")
    owner = ROUTINE.get()
    if owner is None:
        _warn_if_unrecorded(name)
    opened = _open(owner, name)
    parts = {owner: opened}

    def write(text: str) -> None:
        if not isinstance(text, str):
            raise ConfigError(f"part {name!r}: can write only a string, not {text!r:.80}; convert it first")
        routine = ROUTINE.get()
        if routine is None and JOB.get() is not None:
            _warn_if_unrecorded(name)
        routine = routine or owner  # a thread has none
        if routine not in parts:  # a replay skips a finished step, and would reset the block's part without its text
            parts[routine] = _open(routine, name)
        if (target := parts[routine]) is not None:
            target.write(text)

    try:
        yield write
    except BaseException as error:
        if opened is not None and isinstance(error, Exception):  # after an interrupt, the next attempt continues it
            opened.end()
        raise
    if opened is not None:
        opened.end()


def _open(routine: Routine | None, name: str) -> Part | None:
    if routine is None or UNSTREAMED.get() or (stream := routine.execution.store.stream) is None:
        return None
    with routine.execution.store.lock:
        routine.stream_parts[name] += 1
        return stream.named_part(routine.number, name, routine.stream_parts[name])


def _warn_if_unrecorded(name: str) -> None:
    if (job := JOB.get()) is not None and job.streams:
        report_once(
            f"job {job.delivery.message['taskId']}: text of part {name!r} can be lost, because the job's history does "
            "not cover the code that writes it, as in a `once` function. Write it in the handler or in a step.",
            ("unrecorded part", job.delivery.queue_id),
        )
    elif job is None and any(execution.job.streams for execution in RUNNING.copy()):
        warn_if_stray(f"part {name!r} is not streamed")
