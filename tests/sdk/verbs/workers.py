"""Helper that runs a queue worker in a thread of the test process."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from runstate import Runstate


@contextmanager
def serving(worker: Runstate, **options: Any) -> Iterator[threading.Event]:
    """In the block, its queues are served. The event, which the end of the block sets, ends that."""
    stop, failures = threading.Event(), list[BaseException]()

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
        thread.join(30)
    assert not thread.is_alive()
    assert not failures, failures
