"""Helper that runs a queue worker in a thread of the test process."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from chaos.harness.waiting import HANG_SECONDS
from runstate import Runstate
from runstate._core.runtime.signals import Flag


@contextmanager
def serving(worker: Runstate, **options: Any) -> Iterator[Flag]:
    """Serve the client's queues during the block. Setting the flag, as the end of the block does, stops serving."""
    stop, failures = Flag(), list[BaseException]()

    def serve() -> None:
        try:
            worker.serve(signal=stop, **options)
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield stop
    finally:
        stop.set()
        thread.join(HANG_SECONDS)
    assert not thread.is_alive()
    assert not failures, failures
